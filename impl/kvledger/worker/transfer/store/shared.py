"""Reads objects straight from the memory that the store of this host shares with the rank.

The store may give that memory to another object at any time, so only the checksum or the cipher's tag of the rank's
own copy proves an object. A mismatch is not an error, because the store may have evicted the object meanwhile.
A get through the store client then finds out.
"""

import ctypes
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter

import numpy as np

from kvledger.local_store.shared_memory import Located, SharedMemory
from kvledger.mooncake.ssd_parts import Part
from kvledger.worker.memory.checksum import ENTRY_BYTES
from kvledger.worker.memory.one_pass import Objects
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.batch import Batch, JobRun, Sizes
from kvledger.worker.transfer.head_ranges import head_bytes, ranges_into_row, source_bytes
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

    def read(self, batch: Batch) -> Sizes:
        """Copy each object into its row."""
        sizes = {}
        for row, position in enumerate(batch.positions):
            if batch.group.form.of:
                ranges = ranges_into_row(self.calls.objects, batch.run.job, batch.group, position, batch.address(row))
                size = self._read_parts(ranges)
            else:
                size = self.located.read(batch.run.keys[position], batch.address(row), batch.group.most_stored_bytes)
            if size:
                sizes[position] = size
        return sizes

    def _read_parts(self, parts: Sequence[Part]) -> int:
        """The bytes that were read, or 0 if an object has failed. Its part of the row may then hold anything."""
        sizes = [
            self.located.read_ranges(key, whole, [(part.address, part.size, part.offset) for part in its_parts])
            for (key, whole), its_parts in groupby(parts, attrgetter("key", "whole"))
        ]
        return sum(sizes) if all(sizes) else 0

    def find(self, run: JobRun, group: ObjectGroup, positions: Sequence[int]) -> tuple[list[int], Objects]:
        """For the copy loop, which reads the objects where they lie. It must never read an object of another size."""
        if group.form.of:
            return self._find_heads(run, group, positions)
        found, addresses, right_size = [], [], group.object_bytes
        for position in positions:
            address, size = self.located.objects.get(run.keys[position], ABSENT)
            if size == right_size:
                found.append(position)
                addresses.append(address)
        return found, Objects.at(addresses, group.layout.object_bytes, group.checksum.trailer_bytes)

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

    def count(self, checked: Sizes, right: Sequence[int]) -> None:
        """Add the objects that have passed their check to the metrics, as if a get had read them."""
        begun, self.begun = self.begun, self.calls.clock()
        if right:
            self.calls.count_shared_get([checked[p] for p in right], self.begun - begun)
        if len(right) < len(checked):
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
