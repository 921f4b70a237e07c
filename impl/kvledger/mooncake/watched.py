"""A client that judges its master, so that no request has to find out about an outage.

A call to a dead master takes seconds, and a call to a frozen master half a minute. So one thread keeps asking the master. While
the master is away, every other call fails at once, and its caller turns to the folder. The same thread joins the store for an
engine that has begun without it. Model: `DiskTier`.
"""

import logging
import math
import threading
import time
from collections.abc import Callable

from kvledger.errors import KvledgerError
from kvledger.mooncake.client import HEALTHY, UNREACHABLE, StoreClient
from kvledger.mooncake.codes import is_store_down
from kvledger.mooncake.outage import Outage
from kvledger.mooncake.replaceable import ReplaceableClient
from kvledger.times import JOIN_AGAIN_S, WATCH_EVERY_S

logger = logging.getLogger(__name__)


class WatchedClient(ReplaceableClient):
    """Without a `client`, the thread calls `join` once the master `answers`. `test` must pass before the first transfer.

    The master counts as away after `silence_s` without an answer.
    """

    def __init__(
        self,
        client: StoreClient | None,
        *,
        join: Callable[[], StoreClient],
        test: Callable[[StoreClient], object],
        answers: Callable[[], bool],
        silence_s: float,
        name: str,
    ) -> None:
        super().__init__(client, name)
        self._join = join
        self._test = test
        self._answers = answers
        self._silence_s = silence_s
        self._has_joined = client is not None
        self._join_at = 0.0
        self._asked_at = math.inf
        self._outage = Outage(is_on=client is None)

    def start(self) -> None:
        threading.Thread(target=self._watch, name="kvledger-master-watch", daemon=True).start()

    def _reach(self) -> StoreClient | None:
        return None if self._outage.is_on or time.monotonic() > self._asked_at + self._silence_s else self._client

    def health(self) -> int:
        return UNREACHABLE if self._reach() is None else HEALTHY

    def has_joined(self) -> bool:
        return self._has_joined

    def remove(self, keys: list[str]) -> list[int]:
        """`OwesRemoval`: a master that was only frozen or cut off still has the objects, so they go before any other call."""
        codes = super().remove(keys)
        if owed := [key for key, code in zip(keys, codes, strict=True) if is_store_down(code)]:
            self._outage.begin(owed)
        return codes

    # -- the watch's thread ----------------------------------------------------

    def _watch(self) -> None:
        while not self._closed.wait(WATCH_EVERY_S):
            with self._faults.contained("the watch of the master"):
                self.check()

    def check(self) -> None:
        """One round. While the master is away, only a plain socket asks, because a call in Mooncake delays the engine's end."""
        if self._outage.is_on and not self._answers():
            return
        if not self._has_joined and time.monotonic() >= self._join_at:
            self._join_late()
        if self._has_joined and self._client is not None:
            self._ask(self._client)

    def _join_late(self) -> None:
        try:
            with self._joining:
                if self._client is None and not self._closed.is_set():
                    self._adopt(self._join())
            if self._client is not None:
                self._test(self._client)
                self._has_joined = True
        except KvledgerError as error:
            self._join_at = time.monotonic() + JOIN_AGAIN_S
            self._faults.record("store not joined", f"{error}; the next try is in {JOIN_AGAIN_S:g} s")

    def _ask(self, client: StoreClient) -> None:
        was_away = self._outage.is_on
        self._asked_at = time.monotonic()
        try:
            has_answered = self._outage.check(lambda question: not any(map(is_store_down, question(client))))
        finally:
            self._asked_at = math.inf
        if was_away and not self._outage.is_on:
            logger.info("kvledger %s: the master answers, and the store's memory is in use", self._name)
        elif not was_away and not has_answered:
            self._faults.record(
                "master away", "the store's memory is left out until the master answers; check the master"
            )
