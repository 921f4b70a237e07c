"""Joins a store through a function that a program may replace (`Parts.connect_store`)."""

import contextlib
import logging
from collections.abc import Callable
from functools import partial
from typing import Protocol

from kvledger.errors import KvledgerError, StoreError
from kvledger.keys import KeySpace
from kvledger.mooncake.client import StoreClient, completed
from kvledger.mooncake.encrypted import encrypted
from kvledger.mooncake.host.addresses import check_master, master_answers
from kvledger.mooncake.host.installed import import_store
from kvledger.mooncake.native import MooncakeClient
from kvledger.mooncake.native_setup import naming_source
from kvledger.mooncake.own_gpu import keep_on_this_gpu
from kvledger.mooncake.reconnecting import NO_ENGINE, ReconnectingClient, Route
from kvledger.mooncake.trial import try_set_up
from kvledger.runtime.clock import running_time
from kvledger.runtime.faults import Faults
from kvledger.runtime.health import Health
from kvledger.runtime.times import LONGEST_BREAK_S, MASTER_SILENCE_SHARE, WATCH_EVERY_S
from kvledger.settings.config import Settings
from kvledger.settings.config_values import is_locator
from kvledger.settings.storage import ClientSettings

logger = logging.getLogger(__name__)


class ConnectStore(Protocol):
    """Joins the store that `settings` name. `name` is "lookup" or "rank" and its number."""

    def __call__(self, settings: ClientSettings, *, segment_bytes: int, buffer_bytes: int, name: str) -> StoreClient:
        """See `MooncakeClient.connect`."""


def join_store(
    connect: ConnectStore, settings: ClientSettings, *, segment_bytes: int = 0, buffer_bytes: int = 0, name: str
) -> StoreClient:
    """A new client. `connect` may be a program's own, which does not know the newer methods."""
    return completed(connect(settings, segment_bytes=segment_bytes, buffer_bytes=buffer_bytes, name=name))


def join_old_store(
    connect: ConnectStore, settings: ClientSettings, keys: KeySpace, *, buffer_bytes: int = 0, name: str
) -> StoreClient:
    """The client of a store that serves as a tier. Objects of format 4 are decrypted like those of any other tier."""
    client = join_store(connect, settings, buffer_bytes=buffer_bytes, name=name)
    return client if keys.secrets else encrypted(client, keys, settings.written)


def store_health(settings: Settings, speaker: str, clock: Callable[[], float] | None = None) -> Health:
    """The judge of the store, for a rank or for the lookups. `speaker` begins each log line."""
    pauses = {"pause_s": settings.breaker_open_s, "longest_s": LONGEST_BREAK_S}
    return Health(Faults(speaker), clock or running_time, failures=settings.breaker_failures, **pauses)


def join_for_engine(
    connect: ConnectStore,
    settings: ClientSettings,
    *,
    segment_bytes: int = 0,
    buffer_bytes: int = 0,
    name: str,
    keys: KeySpace = NO_ENGINE,
    late_test: Callable[[StoreClient], object] = lambda _: None,
    health: Health | None = None,
    has_tiers: bool = False,
    local_store_runs: Callable[[], bool] | None = None,
) -> StoreClient:
    """The client of a rank or of the lookups. It has a watch with the local store, lower tiers, or a possible late join.

    Raises StoreError unless the engine may join late. `late_test` then runs before the first transfer.
    """
    join = partial(join_store, connect, settings, segment_bytes=segment_bytes, buffer_bytes=buffer_bytes, name=name)
    given, address = settings.written, settings.master_server_address
    silence_s = max(MASTER_SILENCE_SHARE * given.lookup_timeout_s, WATCH_EVERY_S)
    if not (local_store_runs or has_tiers or given.may_join_late):
        return join()
    try:
        if given.may_join_late:
            with naming_source(settings):
                check_master(address, silence_s)
        client: StoreClient | None = join()
    except StoreError as error:
        if not given.may_join_late:
            raise
        client = None
        meanwhile = "uses only its other tiers" if has_tiers else "computes every prompt"
        logger.warning("kvledger %s starts without its store, and %s until it has joined: %s", name, meanwhile, error)
        with contextlib.suppress(KvledgerError):  # the thread that joins later has no GPU
            keep_on_this_gpu(import_store().MooncakeDistributedStore)

    def join_while_serving() -> StoreClient:
        if connect == MooncakeClient.connect:  # a child process cannot try a program's own client
            try_set_up(settings)
        return join()

    address_changes = local_store_runs is not None or is_locator(address)
    route = Route(
        name=name,
        join=join_while_serving,
        answers=lambda: address_changes or master_answers(address, silence_s),
        wait_s=silence_s,
        keys=keys,
        test=late_test,
        has_ended=lambda: local_store_runs is not None and not local_store_runs(),
    )
    watched = ReconnectingClient(client, route, health or store_health(given, name))
    watched.start()
    return watched
