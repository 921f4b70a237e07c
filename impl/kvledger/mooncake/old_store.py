"""The client of the old store of an upgrade. That store may be dead, frozen or absent at any time.

So each question has a time limit. After a failure no caller waits again: the watch finds out when the store works.
Model: `ReadsOld`.
"""

import contextlib
import ctypes
import math

from kvledger.background import LateError, call_within
from kvledger.errors import KvledgerError
from kvledger.faults import Faults
from kvledger.health import Health
from kvledger.mooncake.codes import Code, describe, is_indeterminate, is_store_down
from kvledger.mooncake.reconnecting import Question, ReconnectingClient, Route

UNAVAILABLE = "old store unavailable"
"""The name of the fault."""
TRIAL_OBJECTS = 64
"""Mooncake reads parts key by key. A trial of all small objects of a call would take longer than the call."""
_SCRATCH = ctypes.create_string_buffer(8)
"""The target of trial reads. Nobody reads it, and it lives as long as the process, so a late write does no harm."""


class OldStore(ReconnectingClient):
    def __init__(self, address: str, route: Route) -> None:
        super().__init__(None, route, Health(Faults(route.name)))
        self.address = address
        self._memory[ctypes.addressof(_SCRATCH)] = len(_SCRATCH)

    @property
    def usable(self) -> bool:
        """Whether questions reach the store now."""
        return not self._health.is_away

    def ask(self, question: Question) -> list[int] | None:
        """The answer, or None if the store does not work. The question must not write to the caller's memory."""
        return self._ask(question) if self.usable else None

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
        if why := self._failure_in(codes):
            self._failed(why)
        return codes

    def remove(self, keys: list[str]) -> list[int]:
        """`OwesRemoval`: if the store does not answer, the keys are removed before this client reads there again."""
        codes = self.ask(lambda store: store.remove(keys))
        if codes is None:
            self._health.lose(keys)
        return codes or [int(Code.OBJECT_NOT_FOUND)] * len(keys)

    def _failure_in(self, codes: list[int]) -> str:
        return next((describe(code) for code in set(codes) if is_store_down(code) or is_indeterminate(code)), "")

    def _failed(self, why: str) -> None:
        self._health.lose()
        self._health.faults.record(UNAVAILABLE, f"{self.address}: {why}; its objects count as misses")

    def watch(self, every_s: float, first_wait_s: float) -> None:
        """Start the watch. Waits for its first round, so that the first requests have their hits."""

        def begin() -> None:
            with self._health.faults.contained("the watch of the master"):
                self.check()
            self.start(every_s)

        with contextlib.suppress(LateError):
            call_within("kvledger-old-store", begin, first_wait_s)
        if not self.usable:
            self._health.faults.record(UNAVAILABLE, f"{self.address}: no answer at start; its objects count as misses")

    def check(self) -> None:
        if not self.usable:  # otherwise the callers' own questions find a failure in time
            super().check()

    def _not_joined(self, error: KvledgerError) -> None:
        """There is no second try: a set-up that Mooncake refuses stops every thread of the process for seconds."""
        self._health.lose()
        self.close(0.0)
        self._client = None
        meaning = f"{self.address} is not used until the engine restarts: {error}"
        self._health.faults.record("old store refused", meaning)

    def register(self, ptr: int, size: int) -> None:
        """See `StoreClient.register`. A refusal ends the use of the old store, and does not raise."""
        try:
            super().register(ptr, size)
        except KvledgerError as error:
            self._not_joined(error)

    def close(self, timeout_s: float) -> None:
        super().close(timeout_s if self.usable else 0.0)
