"""Joins a store, or the old store of an upgrade, through a function that a program may replace (`Parts.connect_store`)."""

import logging
from collections.abc import Callable
from functools import partial
from typing import Protocol

from kvledger.errors import StoreError
from kvledger.mooncake.client import StoreClient, completed
from kvledger.mooncake.host.addresses import check_master, master_answers
from kvledger.mooncake.old_store import OldStore
from kvledger.mooncake.replaceable import ReplaceableClient
from kvledger.mooncake.watched import WatchedClient
from kvledger.settings.config import Settings
from kvledger.settings.config_values import is_locator
from kvledger.times import MASTER_SILENCE_SHARE

logger = logging.getLogger(__name__)


class ConnectStore(Protocol):
    """Joins the store that `settings` name. `name` is "lookup" or "rank" and its number."""

    def __call__(self, settings: Settings, *, segment_bytes: int, buffer_bytes: int, name: str) -> StoreClient:
        """See `MooncakeClient.connect`."""


def join_store(
    connect: ConnectStore, settings: Settings, *, segment_bytes: int, buffer_bytes: int, name: str
) -> StoreClient:
    """A new client. `connect` may be a program's own, which does not know the newer methods."""
    return completed(connect(settings, segment_bytes=segment_bytes, buffer_bytes=buffer_bytes, name=name))


def join_for_engine(
    connect: ConnectStore,
    settings: Settings,
    *,
    segment_bytes: int,
    buffer_bytes: int,
    name: str,
    late_test: Callable[[StoreClient], object] = lambda _: None,
) -> StoreClient:
    """The client of a rank or of the lookups. It watches its master if the engine has a folder, or may join late.

    Raises StoreError unless the engine may join late. `late_test` then runs before the first transfer.
    """
    join = partial(join_store, connect, settings, segment_bytes=segment_bytes, buffer_bytes=buffer_bytes, name=name)
    address, silence_s = str(settings.master_server_address), MASTER_SILENCE_SHARE * settings.lookup_timeout_s
    if not (settings.disk_dir or settings.may_join_late):
        return join()
    try:
        if settings.may_join_late:
            check_master(address, silence_s)
        client: StoreClient | None = join()
    except StoreError as error:
        if not settings.may_join_late:
            raise
        client = None
        meanwhile = "uses only its folder" if settings.disk_dir else "computes every prompt"
        logger.warning("kvledger %s starts without its store, and %s until it has joined: %s", name, meanwhile, error)
    if isinstance(client, ReplaceableClient):  # the local store: the next call starts it again
        return client
    watched = WatchedClient(
        client,
        join=join,
        test=late_test,
        answers=lambda: is_locator(address) or master_answers(address, silence_s),
        silence_s=silence_s,
        name=name,
    )
    watched.start()
    return watched


def join_old_store(
    connect: ConnectStore, settings: Settings, *, buffer_bytes: int, wait_s: float, name: str
) -> OldStore:
    """The old store of an upgrade. It gets no memory, and it may be absent."""
    address, there = str(settings.old_master_address), settings.of_old_store()
    old = OldStore(
        address=address,
        connect=lambda: join_store(connect, there, segment_bytes=0, buffer_bytes=buffer_bytes, name=f"{name} old"),
        answers=lambda: master_answers(address, settings.lookup_timeout_s),
        wait_s=wait_s,
        name=name,
    )
    old.watch(settings.breaker_open_s, first_wait_s=settings.lookup_timeout_s)
    return old
