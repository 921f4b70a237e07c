"""Joins a store, or the old store of an upgrade, through a function that a program may replace (`Parts.connect_store`)."""

from typing import Protocol

from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.foreign import completed
from kvledger.mooncake.host.addresses import master_answers
from kvledger.mooncake.old_store import OldStore
from kvledger.settings.config import Settings


class ConnectStore(Protocol):
    """Joins the store that `settings` name. `name` is "lookup" or "rank" and its number."""

    def __call__(self, settings: Settings, *, segment_bytes: int, buffer_bytes: int, name: str) -> StoreClient:
        """See `MooncakeClient.connect`."""


def join_store(
    connect: ConnectStore, settings: Settings, *, segment_bytes: int, buffer_bytes: int, name: str
) -> StoreClient:
    """A new client. `connect` may be a program's own, which does not know the newer methods."""
    return completed(connect(settings, segment_bytes=segment_bytes, buffer_bytes=buffer_bytes, name=name))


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
