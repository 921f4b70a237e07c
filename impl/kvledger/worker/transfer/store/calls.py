"""Makes a rank's calls to the store, with the time limits and metrics that each call needs."""

from collections import Counter, defaultdict
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from typing import Any

from kvledger.keys import group_in
from kvledger.local_store.shared_memory import SharedMemory
from kvledger.mooncake.answers import answer_name, count_bad_answers
from kvledger.mooncake.client import NOWHERE, Location, StoreClient
from kvledger.mooncake.codes import Code, is_indeterminate
from kvledger.mooncake.encrypted import EncryptedClient
from kvledger.mooncake.placement import Placement
from kvledger.mooncake.ssd_parts import Part
from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.runtime.faults import Faults
from kvledger.runtime.silence import Silence
from kvledger.worker.memory.staging import Motion
from kvledger.worker.transfer.objects import Named, RankObjects

RANGES_PER_CALL = 512
"""Over TCP a client that queues some 2,048 ranges for one peer is stuck (contract S-11)."""
NOT_IN_MEMORY = "a disk or an unknown owner"
"""Stands for the memory owner of each object for which the master names no memory."""


class StoreCallError(RuntimeError):
    """A call of the store's client has raised, or has failed as a whole. It is counted already."""


def _moving(motions: Sequence[Motion], call: Callable[[], list[int]]) -> list[int]:
    """Make a call that moves bytes, and mark their memory as in motion. `motions` has the memory of each key.

    A mark stays if the answer leaves open whether bytes still move. That memory then goes to quarantine.
    """
    marked = set(motions)
    for motion in marked:
        motion.begin()
    codes = call()
    unsure = {motion for motion, code in zip(motions, codes, strict=True) if code < 0 and is_indeterminate(code)}
    for motion in marked - unsure:
        motion.end()
    return codes


@dataclass(slots=True, kw_only=True)
class StoreCalls:
    """Wraps a rank's store client. Each call is watched for silence and counted, and marks the memory in which it moves bytes.

    A put uses shared memory if it can. While a memory owner is silent, gets from the other owners go on. This class is
    thread-safe.
    """

    client: StoreClient
    objects: RankObjects
    faults: Faults
    meter: Meter
    clock: Callable[[], float]
    silence: Silence
    shared: SharedMemory | None = None
    """The fast path to the store of this host."""
    placement: Placement | None = None
    ranges_per_call: int = RANGES_PER_CALL

    def call(
        self,
        operation: str,
        good: Container[int],
        call: Callable[[], list[int]],
        sizes: Sequence[list[int]] = (),
        owner: str = "",
    ) -> list[int]:
        """The store's answer, one entry per key. Counts bad answers, and the `sizes` of what was moved.

        Raises:
            StoreCallError: the client raised.
        """
        begin = self.clock()
        try:
            with self.silence.call(sum(map(sum, sizes)), owner):
                answers = call()
        except Exception as e:
            self.faults.raised(operation, e)
            raise StoreCallError from e
        finally:
            self.meter.observe(metrics.CALL_TIME, self.clock() - begin, str(self.objects.rank), operation)
        count_bad_answers(self.faults, operation, [a for a in answers if a not in good])
        if self.meter.on:
            self._measure(operation, good, answers, sizes)
        return answers

    def _measure(self, operation: str, good: Container[int], answers: list[int], sizes: Sequence[list[int]]) -> None:
        rank = str(self.objects.rank)
        for answer, count in Counter(answers).items():
            self.meter.add(metrics.OBJECTS, count, rank, operation, "OK" if answer in good else answer_name(answer))
        if sizes:
            moved = sum(answer or sum(size) for answer, size in zip(answers, sizes, strict=True) if answer in good)
            self.meter.add(metrics.BYTES, moved, rank, operation)

    def owners_for(self, blocks: Named) -> tuple[str, ...]:
        """The memory owners that the puts of these blocks prefer. Every rank follows shard 0, so that the ranks agree."""
        if self.placement is None:
            return ()
        beside = blocks.beside and self.objects.key_space.object_key(shard=0, name=blocks.beside, epoch=blocks.epoch)
        home = blocks.home
        if home and self.objects.memory_is_encrypted:  # the choice of the owner would tell some bits of a block's hash
            (home,) = self.objects.key_space.memory_secrets[0].hide_blocks("home", [home])
        try:
            with self.silence.call():
                owners = self.placement.owners(home, beside or "")
        except Exception as error:  # noqa: BLE001 - a preference is only a hint
            self.faults.raised("locate", error)
            return ()
        silent = self.silence.owners()
        return tuple(owner for owner in owners if owner not in silent)

    def put(
        self,
        keys: list[str],
        pointers: list[list[int]],
        sizes: Sequence[list[int]],
        motions: Sequence[Motion],
        *,
        keep: bool,
        owners: Sequence[str] = (),
    ) -> list[int]:
        """For each key 0 or a code."""

        def call() -> list[int]:
            if (codes := self._put_shared(keys, pointers, sizes, owners, keep=keep)) is not None:
                return codes
            if owners:
                return self.client.put_near(owners, keys, pointers, list(sizes), keep=keep)
            return self.client.put(keys, pointers, list(sizes), keep=keep)

        codes = _moving(motions, lambda: self.call("put", (0,), call, sizes, owners[0] if owners else ""))
        if self.meter.on:
            self._count_saved(keys, sizes, codes)
        return codes

    def _count_saved(self, keys: list[str], sizes: Sequence[list[int]], codes: list[int]) -> None:
        saved, state_groups = defaultdict[str, int](int), self.objects.state_groups
        for key, size, code in zip(keys, sizes, codes, strict=True):
            is_state = state_groups and group_in(key) in state_groups
            saved["state" if is_state else "attention"] += sum(size) if code == 0 else 0
        for content, count in saved.items():
            self.meter.add(metrics.SAVED_BYTES, count, str(self.objects.rank), content)

    def _put_shared(
        self,
        keys: list[str],
        pointers: list[list[int]],
        sizes: Sequence[list[int]],
        owners: Sequence[str],
        *,
        keep: bool,
    ) -> list[int] | None:
        if self.shared is None:
            return None
        lengths = [size for (size,) in sizes]
        codes = self.shared.put(keys, [pointer for (pointer,) in pointers], lengths, keep=keep, owners=owners)
        if codes is not None:
            stored = sum(size for size, code in zip(lengths, codes, strict=True) if code == 0)
            self.meter.add(metrics.SHARED_BYTES, stored, str(self.objects.rank), "put")
        return codes

    def count_shared_get(self, sizes: Sequence[int], seconds: float) -> None:
        """Count a read through shared memory like a get. The caller has verified the bytes."""
        rank = str(self.objects.rank)
        self.meter.observe(metrics.CALL_TIME, seconds, rank, "get")
        self.meter.add(metrics.OBJECTS, len(sizes), rank, "get", "OK")
        self.meter.add(metrics.BYTES, sum(sizes), rank, "get")
        self.meter.add(metrics.SHARED_BYTES, sum(sizes), rank, "get")

    def get(
        self, keys: list[str], pointers: list[list[int]], sizes: Sequence[list[int]], right: range, motion: Motion
    ) -> list[int]:
        """For each key the bytes that were read, which should be in `right`, or a code."""

        def read(keys: list[str], pointers: list[list[int]], sizes: list[list[int]]) -> list[int]:
            return self.call("get", right, lambda: self.client.get(keys, pointers, sizes), sizes)

        return _moving([motion] * len(keys), lambda: self._around_silent_owners(read, keys, pointers, list(sizes)))

    def _around_silent_owners(self, read: Callable[..., list[int]], *columns: list[Any]) -> list[int]:
        """Call `read` with these columns, the first of which has the keys, and return its codes.

        While some call is silent, each memory owner gets its own call, so that one dead owner does not hold up the
        others.
        """
        if not self.silence.threads():
            return read(*columns)
        by_owner: defaultdict[str, list[int]] = defaultdict(list)
        for index, location in enumerate(self.locate(columns[0])):
            by_owner[location.endpoint].append(index)
        codes = [int(Code.OBJECT_NOT_FOUND)] * len(columns[0])
        for owner, indices in by_owner.items():
            with self.silence.turn(owner or NOT_IN_MEMORY) as allowed:
                if not allowed:
                    meaning = f"{owner or NOT_IN_MEMORY} does not answer, so its blocks are computed; check that host"
                    self.faults.record("owner silent", meaning, count=len(indices))
                    continue
                answers = read(*([column[i] for i in indices] for column in columns))
            for index, code in zip(indices, answers, strict=True):
                codes[index] = code
        return codes

    def get_ranges(self, ranges: Sequence[Part], motion: Motion) -> list[int]:
        """For each range 0 if it was read, or a code."""

        def read_all() -> list[int]:
            codes: list[int] = []
            for start in range(0, len(ranges), self.ranges_per_call):
                columns = zip(*ranges[start : start + self.ranges_per_call], strict=True)
                codes += self._around_silent_owners(self._get_ranges, *map(list, columns))
            return codes

        return _moving([motion] * len(ranges), read_all)

    def _get_ranges(
        self, keys: list[str], pointers: list[int], sizes: list[int], offsets: list[int], wholes: list[int]
    ) -> list[int]:
        def call() -> list[int]:
            if isinstance(self.client, EncryptedClient):  # it would have to ask the master for the objects' sizes
                read = self.client.get_parts_of(list(map(Part, keys, pointers, sizes, offsets, wholes)))
            else:
                read = self.client.get_parts(keys, pointers, sizes, offsets)
            wrong = int(Code.INVALID_READ)
            return [0 if n == size else n if n < 0 else wrong for n, size in zip(read, sizes, strict=True)]

        return self.call("get", (0,), call, [[size] for size in sizes])

    def locate(self, keys: list[str]) -> list[Location]:
        try:
            with self.silence.call():
                return self.client.locate(keys)
        except Exception as error:  # noqa: BLE001 - the codes of the load's own calls must count
            self.faults.raised("locate", error)
            return [NOWHERE] * len(keys)
