"""The threads that bring a hit's objects from one tier into the store's memory, so that each object is read once.

While a request waits in vLLM's queue, these threads read its objects. Its load then takes from the memory what has arrived, and
reads the rest itself. The load can share those reads, and these threads then only check and put.

No KV block takes part. Each copy holds `Tier.copying` from before its read until after its put. Model: `BeginCopy` to `PutBack`
of `DiskTier`.
"""

import contextlib
import ctypes
import math
import threading
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice

from kvledger.protocol import Job, Kind, Prefetches, Use
from kvledger.runtime.clock import real_time, running_time, wait_running
from kvledger.runtime.times import RENEW_S
from kvledger.tiers.interface import Answer
from kvledger.watched_tier import WatchedTier
from kvledger.worker.memory.staging import Slot, StagingArea
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.keeper.copies import ask_memory, copy_up, put_right
from kvledger.worker.transfer.keeper.writes import POLL_S
from kvledger.worker.transfer.objects import Named, ObjectGroup, UsedBlocks
from kvledger.worker.transfer.store.calls import StoreCallError

THREADS = 4
BATCH_BYTES = 8 << 20
TAKE_OVER_S = 0.5
"""A load waits for a copy of its objects until that copy is so old. The load then reads these objects itself."""
PEERS_S = 0.1
"""Ranks with equal objects divide a prefetch. So long after its own share, a rank asks what the others have brought."""

Work = Callable[[], object]


@dataclass(slots=True, eq=False)
class _Prefetch:
    use: Use
    blocks: UsedBlocks | None = None
    """None until the objects that lie in memory have their first lease."""
    left: dict[bytes, int] = field(default_factory=dict)
    """The names that this rank has yet to copy, with their positions."""
    in_memory: set[bytes] = field(default_factory=set)
    lease_at: float = -math.inf

    def drop(self, names: Iterable[bytes]) -> bool:
        """Somebody copies or loads these blocks now. Returns whether any of them was left."""
        taken = self.left.keys() & names
        for name in taken:
            del self.left[name]
        return bool(taken)


@dataclass(slots=True, eq=False)
class _Copy:
    names: set[bytes]
    begun: float


class Prefetcher:
    """Thread-safe. `staging` is the memory of the rank's saves. The threads start with the first work."""

    def __init__(self, context: RankContext, tier: WatchedTier, staging: StagingArea) -> None:
        self._context = context
        self._objects = context.objects
        self._tier = tier
        self._staging = staging
        lock = threading.RLock()
        self._changed = threading.Condition(lock)
        self._has_news = threading.Condition(lock)
        """Wakes one idle thread, which wakes the next if it finds work. Each wake-up takes the interpreter lock."""
        self._loads_read = False
        self._prefetches: dict[int, _Prefetch] = {}
        self._for_loads: dict[int, list[_Prefetch]] = {}
        """By job id: the prefetches that ran when the load was told."""
        self._shared_reads: deque[Work] = deque()
        self._copies: set[_Copy] = set()
        self._step_at = -math.inf
        self._working = 0
        self._has_threads = False
        self._is_closed = False

    # -- vLLM's thread ---------------------------------------------------------

    def follow(self, news: Prefetches | None, jobs: Sequence[Job]) -> None:
        """Call this in each step. Only steps renew the leases, so a paused engine protects nothing."""
        if news is None and not self._prefetches:
            return
        with self._changed:
            self._step_at = real_time()
            for job in jobs:
                self._take_over(job)
            if news is not None:
                known = self._prefetches | {number: _Prefetch(use) for number, use in news.new}
                self._prefetches = {number: known[number] for number in news.order if number in known}
            if news is not None or any(one.lease_at <= self._step_at for one in self._prefetches.values()):
                self._wake()

    def _take_over(self, load: Job) -> None:
        if load.from_disk:
            self._for_loads[load.job_id] = list(self._prefetches.values())
            for prefetch in self._prefetches.values():  # later requests find these blocks in vLLM's cache
                prefetch.drop(load.hashes)

    def wait_idle(self, timeout_s: float) -> bool:
        with self._changed:
            return self._changed.wait_for(lambda: self._is_closed or not (self._working or self._has_work()), timeout_s)

    def close(self) -> None:
        """The threads are not waited for, because the tier may hang."""
        with self._changed:
            self._is_closed = True
            self._has_news.notify_all()
            self._changed.notify_all()

    # -- the threads of loads --------------------------------------------------

    def pause(self, *, loads_read: bool) -> None:
        """Admitted requests read the tier first."""
        with self._changed:
            self._loads_read = loads_read
            if not loads_read:
                self._has_news.notify()

    def arrived(self, load: Job, positions: Iterable[int]) -> set[int]:
        """Of these positions, those that the load should take from the store's memory."""
        if load.job_id not in self._for_loads or self._context.store_health.has_failed(Kind.LOAD.value):
            return set()
        by_name = {load.hashes[position]: position for position in positions}
        with self._changed:
            found = [one.in_memory.intersection(by_name) for one in self._for_loads.get(load.job_id, ())]
        return {by_name[name] for names in found for name in names}

    def forget(self, load: Job) -> None:
        """The load has ended, or the memory has failed it."""
        self._for_loads.pop(load.job_id, None)

    def await_copies(self, names: Collection[bytes], longest_s: float = TAKE_OVER_S) -> None:
        """Wait for the running copies of these blocks, until the copies are `longest_s` old."""
        with self._changed:
            if running := [copy for copy in self._copies if not copy.names.isdisjoint(names)]:
                left_s = max(copy.begun for copy in running) + longest_s - running_time()
                wait_running(partial(self._changed.wait_for, lambda: self._copies.isdisjoint(running)), left_s)

    def share_read(self, load: Job, group: ObjectGroup, slot: Slot, read: Callable[[], list[Answer]]) -> list[Answer]:
        """Return the answers of `read`, which fills the slot. A copy goes to the memory, as far as there are spare rows."""
        with contextlib.ExitStack() as held:
            allowed = False
            with contextlib.suppress(OSError):  # the load itself needs no lock
                allowed = self._may_put() and held.enter_context(self._tier.tier.copying())
            held.enter_context(self._open_copy({load.hashes[position] for position in group.positions}))
            answers = read()
            rows = [row for row, position in enumerate(group.positions) if allowed and self._puts(load, position)]
            puts: list[Work] = []
            while rows and (spare := self._staging.take_spare(len(rows))) is not None:
                held.callback(self._staging.release, spare)
                some = rows[: len(spare.rows)]
                rows = rows[len(some) :]
                for address, row in zip(spare.addresses, some, strict=True):
                    ctypes.memmove(address, slot.addresses[row], group.most_stored_bytes)
                copied = replace(group, positions=[group.positions[row] for row in some])
                puts.append(partial(put_right, self._context, load, copied, spare, [answers[row] for row in some]))
            with self._changed:
                if puts and not self._is_closed:
                    self._shared_reads.append(partial(self._put_shared, puts, held.pop_all()))
                    self._wake()
            return answers

    def _puts(self, load: Job, position: int) -> bool:
        """Ranks with equal objects take turns."""
        space = self._objects.key_space
        replicas = space.replicas_in(space.group_of(load.hashes[position])) if space.replicas else 1
        return position in load.copy_up and (position - self._objects.rank) % (self._objects.replicas * replicas) == 0

    # -- the prefetcher's threads ----------------------------------------------

    def _wake(self) -> None:
        for number in () if self._has_threads else range(THREADS):
            threading.Thread(target=self._loop, name=f"kvledger-prefetch {number + 1}", daemon=True).start()
        self._has_threads = True
        self._has_news.notify()
        self._changed.notify_all()

    def _loop(self) -> None:
        while (work := self._take()) is not None:
            with self._context.faults.contained("a prefetch"), contextlib.suppress(StoreCallError):  # counted there
                work()
            with self._changed:
                self._working -= 1
                self._changed.notify_all()

    def _take(self) -> Work | None:
        with self._changed:
            while self._shared_reads or not self._is_closed:
                if (work := self._next_work()) is not None:
                    self._working += 1
                    if self._shared_reads or self._may_read():
                        self._has_news.notify()
                    return work
                self._has_news.wait(POLL_S if self._may_read() else None)  # nobody tells of spare rows
            return None

    def _may_read(self) -> bool:
        return not self._loads_read and self._has_work()

    def _has_work(self) -> bool:
        return bool(self._shared_reads) or any(one.left or one.blocks is None for one in self._prefetches.values())

    def _next_work(self) -> Work | None:
        if self._shared_reads:
            return self._shared_reads.popleft()
        for prefetch in self._prefetches.values():
            if prefetch.lease_at <= self._step_at:
                prefetch.lease_at = math.inf
                return partial(self._lease, prefetch)
        for prefetch in self._prefetches.values():
            if prefetch.blocks is None or self._loads_read:
                return None
            if prefetch.left:
                return self._next_copy(prefetch, prefetch.blocks)
        return None

    def _next_copy(self, prefetch: _Prefetch, blocks: Named) -> Work | None:
        most = max(1, min(BATCH_BYTES // self._objects.largest.object_bytes, self._staging.batch_objects))
        group = self._objects.grouped(blocks, list(islice(prefetch.left.values(), most)))[0]
        if (slot := self._staging.take_spare(len(group.positions))) is None:
            return None
        group = replace(group, positions=group.positions[: len(slot.rows)])
        names = {blocks.hashes[position] for position in group.positions}
        served = [one for one in self._prefetches.values() if one.drop(names)]  # prompts may begin alike
        held = contextlib.ExitStack()
        held.enter_context(self._open_copy(names))
        held.callback(self._staging.release, slot)
        return partial(self._copy, served, blocks, group, slot, held)

    @contextlib.contextmanager
    def _open_copy(self, names: set[bytes]) -> Iterator[None]:
        copy = _Copy(names, running_time())
        with self._changed:
            self._copies.add(copy)
        try:
            yield
        finally:
            with self._changed:
                self._copies.remove(copy)
                self._changed.notify_all()

    def _may_put(self) -> bool:
        return not self._is_closed and self._context.store_health.is_up(Kind.STORE.value)

    def _put_shared(self, puts: Sequence[Work], held: contextlib.ExitStack) -> None:
        with held:
            for put in puts:
                if self._may_put():
                    put()

    def _lease(self, prefetch: _Prefetch) -> None:
        """The first lease also finds out what is left to copy. A rank cannot copy objects of another tensor parallel size."""
        blocks = prefetch.blocks or self._objects.used_blocks(prefetch.use)
        tiers = self._context.below_memory(prefetch.use)
        left: dict[bytes, int] = {}
        found: set[bytes] = set()
        try:
            found = self._in_memory(blocks, range(len(blocks.hashes)))
            for position in self._objects.share_to_save(blocks) if prefetch.blocks is None else ():
                name = blocks.hashes[position]
                if tiers.get(name) is self._tier and not (name in found or self._objects.form_of(blocks, position).of):
                    left[name] = position
        finally:
            with self._changed:
                running = set[bytes]().union(*(copy.names for copy in self._copies))
                prefetch.left |= {name: position for name, position in left.items() if name not in running}
                prefetch.in_memory |= found
                prefetch.blocks = blocks
                prefetch.lease_at = real_time() + RENEW_S

    def _in_memory(self, blocks: Named, positions: Sequence[int]) -> set[bytes]:
        """The question leases each object that it finds."""
        return {blocks.hashes[position] for position in ask_memory(self._context, blocks, positions, has=True)}

    def _copy(
        self, served: list[_Prefetch], blocks: Named, group: ObjectGroup, slot: Slot, held: contextlib.ExitStack
    ) -> None:
        """If nothing arrives, the prefetch ends: the memory is full or away, or the tier fails."""
        found: set[bytes] = set()
        with held:
            try:
                if self._may_put():
                    self._tier.run_upkeep(partial(self._copy_missing, blocks, group, slot))
                    found = self._in_memory(blocks, group.positions)
            finally:
                with self._changed:
                    for prefetch in served:
                        prefetch.in_memory |= found
                        if not found or slot.motion.goes_on:
                            prefetch.left.clear()
                        if not prefetch.left:
                            prefetch.lease_at = real_time() + PEERS_S

    def _copy_missing(self, blocks: Named, group: ObjectGroup, slot: Slot) -> None:
        missing = ask_memory(self._context, blocks, group.positions, has=False)
        with self._tier.tier.copying() as allowed:
            if allowed and missing:
                copy_up(self._context, self._tier, blocks, replace(group, positions=missing), slot)
