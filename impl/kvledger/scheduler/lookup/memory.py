"""Asks the store which objects it has, and judges whether the store works.

The *breaker* keeps questions away from a store that has failed. The first silence opens it, so requests wait only once.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait

from kvledger.background import call_in_thread
from kvledger.faults import Faults
from kvledger.mooncake.answers import count_bad_answers
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import STORED, Code
from kvledger.protocol import Breaker


class MemoryQuestions:
    """Only the lookups' thread calls `has`. With `wait_s`, that thread waits only so long, and can then ask another tier."""

    def __init__(
        self, client: StoreClient, breaker: Breaker, faults: Faults, clock: Callable[[], float], wait_s: float | None
    ) -> None:
        self._client = client
        self._breaker = breaker
        self._faults = faults
        self._clock = clock
        self._wait_s = wait_s
        self._lock = threading.Lock()
        self._late: Future[list[int]] | None = None

    def is_well(self) -> bool:
        return not self._breaker.is_open

    def may_ask(self) -> bool:
        """While the breaker is open, a True answer is the one trial of this pause."""
        with self._lock:
            return self._faults.allowed("lookup", self._breaker, self._clock())

    def worked(self) -> None:
        with self._lock:
            self._faults.worked("lookup", self._breaker)

    def failed(self, *, silent: bool = False) -> None:
        with self._lock:
            if silent:
                self._breaker.lose_patience()
            self._faults.failed("lookup", self._breaker, self._clock())

    def has(self, keys: list[str], *, lease: bool) -> list[int]:
        """The store's answer for each key. Ranks that are copies, and prompts that begin alike, repeat keys."""
        distinct = list(dict.fromkeys(keys))
        answers = self._call(distinct, lease=lease) if self._wait_s is None else self._call_aside(distinct, lease=lease)
        if len(distinct) == len(keys):
            return answers
        by_key = dict(zip(distinct, answers, strict=True))
        return [by_key[key] for key in keys]

    def _call_aside(self, keys: list[str], *, lease: bool) -> list[int]:
        if self._late is None or self._late.done():
            answer = call_in_thread("kvledger-question", lambda: self._call(keys, lease=lease))
            if wait([answer], self._wait_s).done:
                return answer.result()
            self._late = answer
            meaning = (
                f"the master gave no answer within {self._wait_s:g} s (half of lookup_timeout_s); the folder is asked"
            )
            self._faults.record("lookup call silent", meaning)
            with self._lock:
                self._breaker.lose_patience()
        return [int(Code.RPC_TIMEOUT)] * len(keys)

    def _call(self, keys: list[str], *, lease: bool) -> list[int]:
        """One call to the store. An exception becomes an error code for every key."""
        try:
            answers = self._client.exists(keys) if lease else self._client.probe(keys)
        except Exception as e:  # noqa: BLE001 - a lookup must never end the thread: it is a miss
            self._faults.raised("exists", e)
            return [int(Code.TRANSFER_FAIL)] * len(keys)
        count_bad_answers(self._faults, "exists", [a for a in answers if a != 0 and a not in STORED])
        return answers
