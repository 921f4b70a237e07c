"""Reads objects straight from the memory that the store of this host shares with the rank.

The store may give that memory to another object at any time, so only the checksum or the cipher's tag of the rank's
own copy proves an object. A mismatch is not an error, because the store may have evicted the object meanwhile.
A get through the store client then finds out.
"""

import ctypes
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np

from kvledger.local_store.shared_memory import Located, SharedMemory
from kvledger.worker.memory.checksum import ENTRY_BYTES
from kvledger.worker.memory.one_pass import Objects, OnePass
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.batch import Batch, JobRun, Sizes
from kvledger.worker.transfer.head_ranges import collect_heads, head_bytes, source_bytes
from kvledger.worker.transfer.objects import ObjectGroup
from kvledger.worker.transfer.store.calls import StoreCalls
from kvledger.worker.transfer.store.locations import Locations

NO_PROOF = "objects without a matching checksum of their bytes are read over TCP"
ABSENT = (0, 0)
"""The address and size of an object that is not in shared memory."""


@dataclass(slots=True)
class SharedSource:
    """Reads the objects that one call of `SharedReads.locate` has found in shared memory. The caller must check each object."""

    calls: StoreCalls
    shared: SharedMemory
    located: Located
    begun: float
    sizes: Sizes = field(default_factory=dict)
    """The stored size of each object that was read."""

    def read(self, batch: Batch) -> Sizes:
        """Copy each object into its row."""
        sizes, group, job = {}, batch.group, batch.run.job
        for position, row in zip(batch.positions, batch.slot.addresses, strict=False):
            if not group.form.of:
                sizes[position] = self.located.read(batch.run.keys[position], row, group.most_stored_bytes)
            elif collect_heads(self.calls.objects, job, group, position, self.located, row):
                sizes[position] = group.object_bytes
        sizes = {position: size for position, size in sizes.items() if size}
        self.sizes |= sizes
        return sizes

    def find(
        self, run: JobRun, group: ObjectGroup, loop: OnePass, positions: Sequence[int]
    ) -> Iterator[tuple[list[int], Objects]]:
        """For the copy loop, which reads plain objects where they lie. It must never read an object of an impossible size.

        Encrypted objects come in portions, and each portion overwrites the one before.
        """
        if group.form.of:
            found, objects = self._find_heads(run, group, positions)
            self.sizes |= dict.fromkeys(found, group.object_bytes)
            yield found, objects
            return
        whole, packed = group.object_bytes, loop.packed_sizes if group.may_be_packed else ()
        for places in self._places(run, loop, positions, whole):
            sizes = {position: size for position, (_, size) in places.items() if size == whole or size in packed}
            self.sizes |= sizes
            yield list(sizes), loop.objects([places[p][0] for p in sizes], list(sizes.values()), group.checksum)

    def _places(
        self, run: JobRun, loop: OnePass, positions: Sequence[int], most: int
    ) -> Iterator[dict[int, tuple[int, int]]]:
        if not self.calls.objects.memory_is_encrypted:
            yield {position: self.located.objects.get(run.keys[position], ABSENT) for position in positions}
            return
        for some, rows in loop.private_rows(len(positions)):
            pairs = zip(positions[some], rows, strict=True)
            yield {position: (row, self.located.read(run.keys[position], row, most)) for position, row in pairs}

    def _find_heads(self, run: JobRun, group: ObjectGroup, positions: Sequence[int]) -> tuple[list[int], Objects]:
        """The same for heads that lie in the objects of another tensor parallel size."""
        one_head = head_bytes(self.calls.objects, group)
        found, bases, trailers = [], [], []
        for position in positions:
            sources = [
                (*self.located.objects.get(key, ABSENT), piece, width)
                for key, piece, width in self.calls.objects.sources(run.job, position)
            ]
            if any(size != source_bytes(self.calls.objects, group, width) for _, size, _, width in sources):
                continue
            found.append(position)
            for address, _, piece, width in sources:
                bases += [address + (piece.skip - piece.at) * one_head] * piece.heads
                entries = address + width * one_head + piece.skip * ENTRY_BYTES
                trailers.append(ctypes.string_at(entries, piece.heads * ENTRY_BYTES))
        return found, Objects(np.array(bases, np.int64).reshape(len(found), group.layout.parts), b"".join(trailers))

    def count(self, checked: int, right: Sequence[int]) -> None:
        """Add the objects that have passed their check to the metrics, as if a get had read them."""
        begun, self.begun = self.begun, self.calls.clock()
        if right:
            self.calls.count_shared_get([self.sizes[p] for p in right], self.begun - begun)
        if len(right) < checked:
            self.shared.say_once(NO_PROOF)


@dataclass(slots=True)
class SharedReads:
    """The entry to a rank's reads from shared memory. It finds the objects, if a checksum or the cipher can prove their bytes."""

    calls: StoreCalls
    locations: Locations

    def _can_prove(self, group: ObjectGroup) -> bool:
        return group.checksum.can_prove or self.calls.objects.memory_is_encrypted

    def read_keys(self, keys: list[str], group: ObjectGroup, slot: Slot) -> list[int]:
        """Read whole objects into the slot's first rows. For each key its size, or 0."""
        shared = self.calls.shared
        with self.calls.silence.call():
            located = shared.locate(keys) if shared is not None and self._can_prove(group) else None
        rows = zip(keys, slot.addresses, strict=False)
        return [located.read(key, row, group.most_stored_bytes) if located else 0 for key, row in rows]

    def locate(self, run: JobRun, group: ObjectGroup, positions: Sequence[int]) -> SharedSource | None:
        """Ask where the objects lie. None if shared memory cannot serve them."""
        shared, begun = self.calls.shared, self.calls.clock()
        if shared is None:
            return None
        if not self._can_prove(group):
            shared.say_once(NO_PROOF)
            return None
        keys = self.calls.objects.stored_keys(run.job, run.keys, group, positions)
        with self.calls.silence.call():
            located = self.locations.of(run.job.job_id, keys, shared.locate, self.calls.objects.object_keys)
        return None if located is None else SharedSource(self.calls, shared, located, begun)
