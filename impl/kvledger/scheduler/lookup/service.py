"""The thread that asks the store which blocks it has, so that vLLM's scheduler never blocks in a call to the store.

The thread has its own store client, which gives the store no memory. One call carries the questions of many lookups, so a
burst of requests costs only a few calls.

A lookup is a miss if it fails, if it passes its deadline, if the thread is down, or if the breaker is open. The *breaker*
keeps lookups away from a store that has failed. The first timeout opens it, so a silent store delays requests only once.
"""

import logging
import math
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import islice

from kvledger.background import WorkerThread
from kvledger.disk.folder import Folder
from kvledger.faults import Faults
from kvledger.keys import KeySpace
from kvledger.mooncake.answers import count_bad_answers
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import STORED, Code
from kvledger.observe import metrics, readings
from kvledger.observe.meter import Meter
from kvledger.protocol import Breaker
from kvledger.scheduler.lookup.files import FileQuestions
from kvledger.scheduler.lookup.other_writers import KeyQuery, as_found, find_elsewhere
from kvledger.scheduler.lookup.questions import Lookup, MakeLookup
from kvledger.scheduler.lookup.tiers import note_tiers
from kvledger.vllm_glue.shutdown import shutdown_budget_s

BURST = 16
"""If more lookups wait, each lookup first asks for one block. Misses then end without a question for their other blocks."""

LookupBatch = Sequence[tuple[Lookup, Sequence[bytes]]]
"""The lookups of one call, and the names that each lookup asks for."""


@dataclass(slots=True)
class LookupCounters:
    """Counts lookups by how they ended. `keys` counts the keys asked for, and `calls` the calls to the store."""

    asked: int = 0
    answered: int = 0
    timed_out: int = 0
    failed: int = 0
    refused: int = 0
    keys: int = 0
    calls: int = 0
    lease_calls: int = 0
    """Further calls, which leased hits after their lookups had ended."""
    dead: int = 0
    """Misses because the thread was down."""
    faults: dict[str, int] = field(default_factory=dict)
    """The number of faults of each kind; an error code counts once for each key. Replaced as a whole, so readers need no lock."""
    breakers: dict[str, int] = field(default_factory=dict)
    """How often the breaker opened, allowed a trial, and closed. Also replaced as a whole."""


class LookupService:
    """Asks the store which blocks it holds, on its own thread."""

    def __init__(
        self,
        *,
        client: StoreClient,
        keys: KeySpace,
        shards: int,
        chunk_blocks: int,
        timeout_s: float,
        breaker: Breaker,
        clock: Callable[[], float] = time.monotonic,
        meter: Meter | None = None,
        has_disks: bool = False,
        folder: Folder | None = None,
    ) -> None:
        self._client = client
        self._keys = keys
        self._has_disks = has_disks
        self._shards = shards
        self._forms = keys.forms(shards)
        self._chunk_blocks = chunk_blocks
        self._timeout_s = timeout_s
        self._breaker = breaker
        self._clock = clock
        self._lock = threading.Lock()
        self._answered = threading.Condition()
        self._queue: queue.SimpleQueue[Lookup | None] = queue.SimpleQueue()
        self._open: deque[Lookup] = deque()  # lookups that wait for their next call; only the thread uses this
        self._heard_at = -math.inf  # when the store last answered in time
        self.counters = LookupCounters()
        self._faults = Faults("lookups")
        client.count_faults_in(self._faults)
        self._files = None if folder is None else FileQuestions(folder, keys, timeout_s, self._faults)
        self._meter = meter or Meter(clock)
        self._thread = WorkerThread("lookup", take=self._take, run=self._serve, prepare=lambda: None, lost=self._lost)
        self._thread.start()

    # -- the scheduler's thread ------------------------------------------------

    def ask(self, hashes: Sequence[bytes], epoch: str, make: MakeLookup = Lookup) -> Lookup:
        """Start a lookup of these names, without waiting. While the breaker is open, the lookup is a miss at once."""
        now = self._clock()
        lookup = make(hashes, epoch, now)
        self.counters.asked += 1
        if not self.alive():
            self._miss_of_the_dead([lookup])
            return lookup
        with self._lock:
            allowed = self._faults.allowed("lookup", self._breaker, now)
            lookup.is_trial = allowed and self._breaker.is_open
        if not allowed:
            self._refuse(lookup)
            return lookup
        self._queue.put(lookup)
        if not self.alive():  # the thread died meanwhile, and may have emptied the queue before this put
            self._miss_of_the_dead([lookup])
        return lookup

    @property
    def client(self) -> StoreClient:
        """The thread's store client. Other threads may use it until `close`."""
        return self._client

    def alive(self) -> bool:
        """Whether the thread answers lookups."""
        return self._thread.alive

    def readings(self) -> dict[str, float]:
        """Figures for vLLM's stats."""
        ends = ("answered", "timed_out", "failed", "refused", "dead")
        return {
            **{metrics.LOOKUPS.series(end): getattr(self.counters, end) for end in ends},
            **readings.of_threads(
                metrics.SCHEDULER, self._faults, {"lookup": self._breaker.is_open}, {"lookup": self.alive()}
            ),
        }

    def result(self, lookup: Lookup, wait_s: float) -> int | None:
        """The number of blocks found, or None if the lookup is still open after `wait_s`. After its deadline the result is 0.

        While the breaker is open, this waits only for a lookup that tests the store (`Lookup.is_trial`), and only once.
        """
        if not lookup.done and (lookup.is_trial or not self._breaker.is_open):
            self._count_down(lookup)
            with self._answered:
                self._answered.wait_for(lambda: lookup.done, min(wait_s, lookup.deadline - self._clock()))
        if not lookup.done:
            if self._breaker.is_open:
                self._refuse(lookup)
            elif self._clock() >= lookup.deadline:
                self._time_out(lookup)
        return lookup.found if lookup.done else None

    def _refuse(self, lookup: Lookup) -> None:
        self.counters.refused += 1
        self._miss([lookup])

    def _count_down(self, lookup: Lookup) -> None:
        """Start the lookup's time limit, unless it runs already."""
        lookup.deadline = min(lookup.deadline, self._clock() + self._timeout_s)

    def _time_out(self, lookup: Lookup) -> None:
        """End a late lookup as a miss. This counts against the store only if the store has answered no other call meanwhile."""
        self.counters.timed_out += 1
        self._faults.record("lookup timed out", f"no answer within {self._timeout_s:g} s (lookup_timeout_s): a miss")
        if self._heard_at <= lookup.deadline - self._timeout_s:
            self._failure(silent=True)
        self._miss([lookup])

    def drop(self, lookup: Lookup) -> None:
        """End a lookup whose answer is no longer needed."""
        self._miss([lookup])

    def _miss(self, lookups: Sequence[Lookup]) -> None:
        with self._answered:
            for lookup in lookups:
                if not lookup.done:
                    lookup.found = 0
                    lookup.end(self._clock())
            self._answered.notify_all()

    def _miss_of_the_dead(self, lookups: Sequence[Lookup]) -> None:
        self.counters.dead += len(lookups)
        self._miss(lookups)

    def close(self, timeout_s: float) -> None:
        """End the thread and then the client, within `timeout_s` and the time that vLLM grants (`shutdown_budget_s`)."""
        deadline = time.monotonic() + shutdown_budget_s(timeout_s)
        self._thread.ask_to_stop()
        self._queue.put(None)
        if not self._thread.join(max(0.0, deadline - time.monotonic())):
            self._faults.record("still asking", "the lookup thread is inside a store call at shutdown")
        self._client.close(max(0.1, deadline - time.monotonic()))
        self._faults.flush()

    # -- the lookups' thread ---------------------------------------------------

    def _take(self, _stopped: Callable[[], bool]) -> LookupBatch | None:
        """Wait for open lookups, and return the questions for the next call. Returns None once the service is closed."""
        while True:
            while not self._open or not self._queue.empty():
                lookup = self._queue.get()
                if lookup is None:
                    return None
                self._open.append(lookup)
            if batch := self._next_batch():
                return batch

    def _lost(
        self, _thread: WorkerThread[LookupBatch], batch: LookupBatch | None, error: BaseException, over: bool
    ) -> None:
        """The thread has died. Log the cause, and end every open lookup as a miss, so that no request waits for it."""
        ends, then = "died", "it starts again; if this comes again, report it"
        if over:
            ends, then = "ended", "it died too often: from now on every lookup is a miss; restart vLLM"
        cause = f"{type(error).__name__}: {error!s:.300}"
        self._faults.record(f"lookup thread {ends}", f"{cause}; {then}", level=logging.ERROR, error=error)
        self._publish()
        while not self._queue.empty():
            if (left := self._queue.get()) is not None:
                self._open.append(left)
        self._miss_of_the_dead([*(lookup for lookup, _ in batch or ()), *self._open])
        self._open.clear()

    def _serve(self, batch: LookupBatch) -> None:
        """Ask the store one round of questions. A lookup that has further questions goes to the end of the queue."""
        begun = self._clock()
        answers = self._ask_all_forms(batch)
        now = self._clock()
        if any(one.failed for one in answers):
            self._failure()
        elif now - begun < self._timeout_s:  # a store that always answers late must not close the breaker
            self._heard_at = now
            with self._lock:
                self._faults.worked("lookup", self._breaker)
            self._publish()
        with self._answered:
            for (lookup, _), answer in zip(batch, answers, strict=True):
                self._note(lookup, answer)
            self._answered.notify_all()
        if self._client.can_probe():
            self._lease([lookup for lookup, _ in batch if lookup.done and not lookup.keeps])

    def _lease(self, lookups: Sequence[Lookup]) -> None:
        """Protect the hits from eviction until they are loaded.

        No request waits for these calls. If an object has gone since the probe, its load fails and vLLM computes the block.
        """
        hits = [one for lookup in lookups for one in as_found(lookup, lookup.needed(), self._forms)]
        names = (name for one in hits for name in one.keys(self._keys))
        while chunk := list(islice(names, self._chunk_blocks * self._shards)):
            self.counters.lease_calls += 1
            if min(self._exists(chunk, lease=True)) < 0:
                return  # a dead master would hold each further call for seconds

    def _next_batch(self) -> LookupBatch:
        """The questions for one call: the next names of the oldest open lookups, up to `chunk_blocks` names together."""
        batch = []
        room = self._chunk_blocks
        burst = len(self._open) > BURST
        while room > 0 and self._open:
            lookup = self._open.popleft()
            if lookup.done and (lookup.begun or not lookup.is_trial):  # only an answer can close the breaker
                continue
            if burst and not lookup.begun:
                hashes = lookup.next(1)  # starts no deadline, because a hit now waits for a second turn
            else:
                self._count_down(lookup)
                hashes = lookup.next(room)
            lookup.begun = True
            batch.append((lookup, hashes))
            room -= len(hashes)
        return batch

    def _note(self, lookup: Lookup, answer: KeyQuery) -> None:
        """Give a lookup the store's answer. Then end the lookup, or queue it for its next question."""
        if not lookup.done and not lookup.on_answer(answer.names, answer.found):
            self._open.append(lookup)
            return
        self._meter.observe(metrics.LOOKUP_TIME, self._clock() - lookup.asked_at)
        if lookup.done:  # it has timed out or was dropped
            return
        lookup.end(self._clock())
        if answer.failed:
            self.counters.failed += 1
        else:
            self.counters.answered += 1

    def _ask_all_forms(self, batch: LookupBatch) -> list[KeyQuery]:
        """Ask for every shard of these blocks: first in this engine's own form, and after a miss in the other forms."""
        asked = [KeyQuery(lookup, hashes, self._keys.form, range(self._shards)) for lookup, hashes in batch]
        if self._files is not None:
            self._files.new_round()
        self._ask(asked)
        for one in asked:
            one.lookup.in_folder |= one.in_folder
            one.lookup.in_old_store |= one.in_old_store
        find_elsewhere(asked, self._forms, self._ask)
        if self._has_disks and self._meter.on:
            note_tiers(self._client, self._keys, asked, self._forms)
        return asked

    def _ask(self, queries: Sequence[KeyQuery]) -> None:
        """Ask for the keys of all queries in one call, and give each query its answers."""
        names = [name for one in queries for name in one.keys(self._keys)]
        self.counters.keys += len(names)
        self.counters.calls += bool(names)
        lease = any(one.lookup.keeps for one in queries)
        answers = iter(self._exists(names, lease=lease) if names else ())
        by_query = [[list(islice(answers, len(one.names))) for _ in one.shards] for one in queries]
        if self._files is not None:
            self._files.add(queries, by_query)
        for one, its_answers in zip(queries, by_query, strict=True):
            one.on_answer(its_answers)

    def _exists(self, names: list[str], *, lease: bool) -> list[int]:
        """The store's answer for each key. Shards that are copies have the same key, which is asked for once."""
        if not self._keys.copies:
            return self._call(names, lease=lease)
        distinct = list(dict.fromkeys(names))
        answers = dict(zip(distinct, self._call(distinct, lease=lease), strict=True))
        return [answers[name] for name in names]

    def _call(self, names: list[str], *, lease: bool) -> list[int]:
        """One call to the store. An exception becomes an error code for every key."""
        try:
            answers = self._client.exists(names) if lease else self._client.probe(names)
        except Exception as e:  # noqa: BLE001 - a lookup must never end the thread: it is a miss
            self._faults.raised("exists", e)
            return [int(Code.TRANSFER_FAIL)] * len(names)
        count_bad_answers(self._faults, "exists", [a for a in answers if a != 0 and a not in STORED])
        return answers

    def _failure(self, *, silent: bool = False) -> None:
        with self._lock:
            if silent:
                self._breaker.lose_patience()
            self._faults.failed("lookup", self._breaker, self._clock())
        self._publish()

    def _publish(self) -> None:
        self.counters.faults, self.counters.breakers = self._faults.counts(), self._faults.transitions()
