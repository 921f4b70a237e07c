"""The thread that finds the states which a turn has superseded. Nothing waits for it.

A turn notes the state at which it has resumed as `CONTINUED`. The note before that one, on the same prompt, shows where the
previous turn has resumed, whichever engine served it. That state is the third newest now, and is superseded. Any hit on a continued
state makes it a `FORK`, which ages like any block. A turn with several states notes all but its last state as `PASSED`.
A prefill notes its last state, too, because the next turn may resume at the state of a decode engine.

A conversation keeps its two newest states, so that a client can retry or edit its last turn.
"""

from collections.abc import Callable, Sequence
from functools import partial

from kvledger.cache.groups import GroupPlan
from kvledger.errors import StoreError
from kvledger.keys import KeySpace, Note
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.master_metrics import Space
from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.runtime.clock import real_time
from kvledger.runtime.faults import Faults
from kvledger.runtime.work_queue import WorkQueue
from kvledger.scheduler.conversations.last_uses import LastUses
from kvledger.scheduler.conversations.notes import Notes
from kvledger.scheduler.conversations.removals import Removals
from kvledger.scheduler.conversations.turns import Turn
from kvledger.tiers.interface import Tier

MOST_TURNS = 512
"""While the store or a tier hangs, the oldest turns above this number are dropped."""
FARTHEST = 2048
"""The previous turn is searched among so many positions. The state before a longer turn ages like any block."""
FIRST_QUESTION = 8


class Superseder:
    """The thread starts with the first turn. Without a writable tier and without `use_memory` there is nothing to do."""

    def __init__(self, plan: GroupPlan, keys: KeySpace, tiers: Sequence[Tier], meter: Meter, faults: Faults) -> None:
        self._plan = plan
        self._keys = keys
        self._tiers = tiers
        self._meter = meter
        self._faults = faults
        self._notes = Notes(None, self._tiers, keys)
        self._removals: Removals | None = None
        self._last_uses = LastUses()
        self._unit = plan.hit_unit
        guard = faults.contained("the search for superseded states")
        self._turns = WorkQueue("superseder", self._work, guard, limit=MOST_TURNS)

    # -- the scheduler's thread ------------------------------------------------

    def use_memory(self, client: StoreClient, read_space: Callable[[], Space | None]) -> None:
        """Call this before the first turn."""
        self._notes = Notes(client, self._tiers, self._keys)
        self._removals = Removals(client, self._keys, read_space, self._plan.shard_bytes)

    def hit(self, turn: Turn, epoch: str) -> None:
        """A request has resumed at a state."""
        self._queue(partial(self._renew, turn, epoch))

    def add(self, turn: Turn, written: Sequence[int], epoch: str) -> None:
        """A request has ended, and so have its saves. The store has its states at the positions `written`."""
        self._queue(partial(self._follow, turn, written, epoch))

    def _queue(self, task: Callable[[], None]) -> None:
        if self._tiers or self._removals is not None:
            self._turns.put(task)

    def wait_idle(self, timeout_s: float) -> bool:
        """Wait until the thread has dealt with all turns."""
        return self._turns.wait(timeout_s)

    def close(self) -> None:
        """Does not wait, because the disk may hang. The client's own `close` waits for a call in flight."""
        self._turns.close()

    # -- the superseder's thread -----------------------------------------------

    def _work(self, tasks: list[Callable[[], None]]) -> None:
        try:
            for task in tasks:
                task()
            if self._removals is not None and real_time() >= self._removals.due_at:
                self._count(self._removals.make_room(real_time()), "memory")
        except (StoreError, OSError) as error:
            if not self._turns.is_closed:
                self._faults.record("old states stay", f"{error!s:.300}")
        finally:
            if self._removals is not None:
                self._turns.due_at = self._removals.due_at

    def _renew(self, turn: Turn, epoch: str) -> None:
        """`Hit` of the model. The ranks renew the state's files."""
        if self._noted(Note.CONTINUED, turn, epoch, [turn.resumed]):
            self._write(Note.FORK, turn, epoch, turn.resumed)
        elif self._plan.looks_back > self._unit:  # a hit between two states has blocks of their windows
            self._write(Note.PASSED, turn, epoch, turn.resumed)

    def _follow(self, turn: Turn, written: Sequence[int], epoch: str) -> None:
        """`Finish` of the model."""
        for position in turn.forks:
            self._write(Note.FORK, turn, epoch, position)
        own = written or [turn.resumed]
        for position in filter(None, own if turn.is_prefill else own[:-1]):
            self._write(Note.PASSED, turn, epoch, position)
        if not turn.resumed or not written:
            return
        if self._write(Note.CONTINUED, turn, epoch, turn.resumed):
            self._write(Note.FORK, turn, epoch, turn.resumed)
            return  # the first turn that has resumed here has made the search
        previous = self._previous(turn, epoch)
        # A tail's turn also records the state of the block before the tail, and several turns may share that block.
        first = max(previous - previous % self._plan.order.tokens, turn.resumed - FARTHEST * self._unit)
        passed = self._noted(Note.PASSED, turn, epoch, self._positions(first, turn.resumed))
        hashes = turn.hash_at(previous) if previous else None, turn.hash_at(turn.resumed)
        used_at = self._last_uses.next_turn(*hashes, real_time())
        superseded = []
        for position in sorted({previous, *passed} - {0}):
            if position != previous:
                self._write(Note.CONTINUED, turn, epoch, position)
            superseded += self._supersede(turn, epoch, position, used_at)
        for tier in self._tiers:
            self._count(tier.demote(superseded), tier.name)

    def _previous(self, turn: Turn, epoch: str) -> int:
        """Where the previous turn has resumed, or 0."""
        left, count = self._positions(turn.resumed - FARTHEST * self._unit, turn.resumed)[::-1], FIRST_QUESTION
        while left:
            if found := self._noted(Note.CONTINUED, turn, epoch, left[:count]):
                return found[0]
            left, count = left[count:], 2 * count
        return 0

    def _supersede(self, turn: Turn, epoch: str, position: int, used_at: float) -> list[str]:
        """Returns the state's keys. Windows overlap, so each block stays that a newer state or a fork needs."""
        reach = self._plan.looks_back
        near = self._positions(position - reach + 1, min(position + reach, turn.resumed))
        forks = self._noted(Note.FORK, turn, epoch, near)
        staying = {turn.resumed, *turn.ends, *turn.forks, *forks}
        needed = {name for one in staying for name in turn.state_at(one)}
        names = [name for name in turn.state_at(position) if name not in needed]
        shards = range(self._plan.num_shards)
        by_shard = (self._keys.object_keys(shard=shard, names=names, epoch=epoch) for shard in shards)
        keys = list(
            dict.fromkeys(key for of_shard in by_shard for key in of_shard)
        )  # ranks with replicated KV have one key
        if self._removals is not None and keys:
            notes = [key for note in (Note.FORK, Note.PASSED) for key in self._notes.keys(note, turn, near, epoch)]
            self._removals.add(keys, notes, used_at, real_time())
        return keys

    def _positions(self, first: int, stop: int) -> range:
        """Where a hit can end, from `first` on and before `stop`."""
        return range(max(self._unit, first + -first % self._unit), stop, self._unit)

    def _write(self, note: Note, turn: Turn, epoch: str, position: int) -> bool:
        (key,) = self._notes.keys(note, turn, [position], epoch)
        return self._notes.write(key)

    def _noted(self, note: Note, turn: Turn, epoch: str, positions: Sequence[int]) -> list[int]:
        found = self._notes.exist(self._notes.keys(note, turn, positions, epoch))
        return [position for position, is_there in zip(positions, found, strict=True) if is_there]

    def _count(self, objects: int, tier: str) -> None:
        if objects:
            self._meter.add(metrics.SUPERSEDED, objects, tier)
