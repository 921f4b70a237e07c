"""A client of the local store that outlives it: when the store has ended, the next call joins its successor.

What may live here: when to join again, and what the new handle must know. Mooncake's own client finds a master again that
has come back to its address, and gets over a silent network by itself; only the local store comes back elsewhere.
Invariants: a handle that is replaced gets no new call; while one caller joins, the others are answered at once that the
store is not there; memory is registered with a new handle before anybody uses it.
"""

import logging
from collections.abc import Callable

from kvledger.errors import KvledgerError
from kvledger.local_store.attachment import LocalStore
from kvledger.mooncake.client import UNREACHABLE, StoreClient
from kvledger.mooncake.join import ConnectStore, join_store
from kvledger.mooncake.replaceable import ReplaceableClient
from kvledger.settings.config import Settings
from kvledger.times import REJOIN_CLOSE_TIMEOUT_S

logger = logging.getLogger(__name__)


class RejoiningClient(ReplaceableClient):
    """A `StoreClient` on the store that `attachment` is for. Thread-safe.

    `connect` joins the store whose master is at an address. `settings` are those that the attachment was made with.
    """

    def __init__(
        self, attachment: LocalStore, settings: Settings, connect: Callable[[str], StoreClient], name: str
    ) -> None:
        super().__init__(connect(attachment.master_address), name)
        self._attachment = attachment
        self._settings = settings
        self._connect = connect

    def _reach(self) -> StoreClient | None:
        """The handle of a store that has not ended, as far as anybody knows; None if there is none yet."""
        if self._closed.is_set() or (self._client is not None and self._attachment.alive()):
            return self._client
        if not self._joining.acquire(blocking=False):
            return None
        try:
            self._join_next()
        except KvledgerError as error:
            self._faults.raised("join", error)
        finally:
            self._joining.release()
        return self._client

    def _join_next(self) -> None:
        """Start the next store, unless somebody has, and join it. Bounded by what `ensure_local_store` is."""
        if self._client is not None and self._attachment.alive():  # another caller was faster
            return
        ended, self._client = self._client, None
        try:
            if not self._attachment.alive():
                self._attachment.renew(self._settings)
            self._adopt(self._connect(self._attachment.master_address))
            logger.warning(
                "kvledger %s: the local store had ended, with all that was only in its memory; joined the next one at %s",
                self._name,
                self._attachment.master_address,
            )
        finally:
            if ended is not None:
                ended.close(REJOIN_CLOSE_TIMEOUT_S)

    def health(self) -> int:
        client = self._client
        return UNREACHABLE if client is None or not self._attachment.alive() else client.health()


def rejoining(connect: ConnectStore, attachment: LocalStore, own: Settings) -> ConnectStore:
    """Like `connect`, but each client outlives the local store. `own` are the settings as they were before there was a store."""

    def connect_for_good(settings: Settings, *, segment_bytes: int, buffer_bytes: int, name: str) -> StoreClient:
        def join(address: str) -> StoreClient:
            there = settings.attached_to(address)
            return join_store(connect, there, segment_bytes=segment_bytes, buffer_bytes=buffer_bytes, name=name)

        return RejoiningClient(attachment, own, join, name)

    return connect_for_good
