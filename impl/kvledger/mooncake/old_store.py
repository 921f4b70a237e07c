"""Decides whether the old store of an upgrade is used now. The old store may be dead, frozen or absent at any time.

Mooncake's calls have no time limit that a caller can set. So each question runs in a thread of its own, and the caller stops
waiting. After a failure no caller waits again: a background thread finds out when the store works. Model: `ReadsOld`.
"""

import ctypes
import logging
import math
import threading
from collections.abc import Callable
from concurrent.futures import Future

from kvledger.background import call_in_thread
from kvledger.errors import KvledgerError
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code, describe, is_indeterminate, is_store_down
from kvledger.mooncake.outage import Outage, Question
from kvledger.mooncake.replaceable import ReplaceableHandle

logger = logging.getLogger(__name__)

UNAVAILABLE = "old store unavailable"
"""The name of the fault."""
TRIAL_OBJECTS = 64
"""Mooncake reads parts key by key. A trial of all small objects of a call would take longer than the call."""
_SCRATCH = ctypes.create_string_buffer(8)
"""The target of trial reads. Nobody reads it, and it lives as long as the process, so a late write does no harm."""


class OldStore(ReplaceableHandle):
    """Thread-safe. `answers` says within a time limit whether the master is there. `wait_s` limits each question."""

    def __init__(
        self, *, address: str, connect: Callable[[], StoreClient], answers: Callable[[], bool], wait_s: float, name: str
    ) -> None:
        super().__init__(None, name)
        self.address = address
        self._connect: Callable[[], StoreClient] | None = connect
        self._answers = answers
        self._wait_s = wait_s
        self._memory[ctypes.addressof(_SCRATCH)] = len(_SCRATCH)
        self._outage = Outage(is_on=True)
        self._overdue: set[Future[list[int]]] = set()

    @property
    def usable(self) -> bool:
        """Whether questions reach the store now."""
        return not self._outage.is_on

    # -- questions -------------------------------------------------------------

    def ask(self, question: Question) -> list[int] | None:
        """The answer, or None if the store does not work. The question must not write to the caller's memory."""
        return self._ask(question) if self.usable else None

    def _ask(self, question: Question) -> list[int] | None:
        client = self._client
        if client is None:
            return None
        answer = call_in_thread("kvledger-old-store-call", lambda: question(client))
        try:
            codes = answer.result(self._wait_s)
        except TimeoutError:
            self._overdue.add(answer)
            answer.add_done_callback(self._overdue.discard)
            self._failed(f"no answer within {self._wait_s:g} s")
        except Exception as error:  # noqa: BLE001 - any failure of the old store is a miss
            self._failed(repr(error))
        else:
            return codes if self._works(codes) else None
        return None

    def read(self, keys: list[str], get: Question) -> list[int] | None:
        """Like `ask`, for a `get` that writes to the caller's memory. None means that the get has not started.

        The caller must wait for such a get to the end. So a trial first reads one byte of the objects into other memory,
        and finds a dead or frozen memory owner within the time limit.
        """
        client, distinct = self._client, list(dict.fromkeys(keys))
        tried = distinct[:: math.ceil(len(distinct) / TRIAL_OBJECTS)]
        ptrs, sizes, offsets = ([value] * len(tried) for value in (ctypes.addressof(_SCRATCH), 1, 0))
        if client is None or self.ask(lambda store: store.get_parts(tried, ptrs, sizes, offsets)) is None:
            return None
        codes = get(client)
        self._works(codes)
        return codes

    def remove(self, keys: list[str]) -> list[int]:
        """`OwesRemoval`: if the store does not answer, the keys are removed before this client reads there again."""
        codes = self.ask(lambda store: store.remove(keys))
        if codes is None:
            self._outage.begin(keys)
        return codes or [int(Code.OBJECT_NOT_FOUND)] * len(keys)

    def _works(self, codes: list[int]) -> bool:
        failures = [code for code in set(codes) if is_store_down(code) or is_indeterminate(code)]
        if failures:
            self._failed(describe(failures[0]))
        return not failures

    def _failed(self, why: str) -> None:
        self._outage.begin()
        self._faults.record(UNAVAILABLE, f"{self.address}: {why}; its objects count as misses")

    # -- coming back -----------------------------------------------------------

    def watch(self, every_s: float, first_wait_s: float) -> None:
        """Start the thread that calls `recover`. Waits for the first try, so that the first requests have their hits."""
        tried = threading.Event()

        def loop() -> None:
            while not self._closed.is_set():
                self.recover()
                tried.set()
                self._closed.wait(every_s)

        threading.Thread(target=loop, name="kvledger-old-store", daemon=True).start()
        tried.wait(first_wait_s)
        if not self.usable:
            self._faults.record(UNAVAILABLE, f"{self.address}: no answer at start; its objects count as misses")

    def recover(self) -> None:
        """`RemoveLater`: use the store again if it answers, after the removals that it has missed. For one thread only."""
        if self.usable or self._overdue or not self._answers():
            return
        self._join()
        if self._outage.check(lambda question: self._ask(question) is not None):
            logger.info("kvledger %s: reads from the old store at %s", self._name, self.address)

    def _join(self) -> None:
        """Tries only once: a set-up that Mooncake refuses stops every thread of the process for seconds."""
        with self._joining:
            connect, self._connect = self._connect, None
            if connect is None or self._closed.is_set():
                return
            try:
                self._adopt(connect())
            except KvledgerError as error:
                self._give_up(error)

    def _give_up(self, error: KvledgerError) -> None:
        client, self._client = self._client, None
        self._outage.begin()
        self._faults.record("old store refused", f"{self.address} is not used until the engine restarts: {error}")
        if client is not None:
            client.close(0.0)

    # -- memory and the end ------------------------------------------------------

    def register(self, ptr: int, size: int) -> None:
        """See `StoreClient.register`. A refusal ends the use of the old store, and does not raise."""
        try:
            super().register(ptr, size)
        except KvledgerError as error:
            with self._joining:
                self._give_up(error)

    def close(self, timeout_s: float) -> None:
        super().close(timeout_s if self.usable else 0.0)
