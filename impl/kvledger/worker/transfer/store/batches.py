"""Reads, writes and removes batches of objects in the store's memory, through the store client."""

import contextlib
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from kvledger.mooncake.buffers import Buffers, registered
from kvledger.mooncake.codes import Code, is_indeterminate
from kvledger.mooncake.ssd_parts import Part
from kvledger.protocol import Result
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.batch import Batch, Sizes, Staged
from kvledger.worker.transfer.head_ranges import (
    Fetched,
    collect_heads,
    ranges_into_block,
    ranges_into_row,
    source_bytes,
)
from kvledger.worker.transfer.objects import ObjectGroup, RankObjects
from kvledger.worker.transfer.outcome import classify_get
from kvledger.worker.transfer.store.calls import StoreCallError, StoreCalls

BUFFER_BYTES = 16 << 20
"""For packed objects of another tensor parallel size, unless those of one block need more."""


@dataclass(slots=True)
class StoreBatches:
    """Turns a batch of a job into calls to the store, and the store's answers into a result for each position.

    Reads go into staging rows. With `into_blocks`, the KV goes into the blocks, and only the trailers go into the rows.
    """

    calls: StoreCalls
    buffers: Buffers
    into_blocks: bool = False
    damaged_loads: deque[int] = field(default_factory=lambda: deque(maxlen=256))
    """The ids of the latest jobs that have read a wrong object, from the store's memory or from a lower tier."""

    @property
    def _objects(self) -> RankObjects:
        return self.calls.objects

    def has(self, keys: list[str]) -> list[int]:
        return self.calls.call("exists", (0, 1), lambda: self.calls.client.exists(keys))

    def read(self, batch: Batch) -> Sizes:
        if not batch.group.form.of:
            return self._get_objects(batch)
        return self._get_packed_heads(batch) if batch.group.may_be_packed else self._get_heads(batch)

    def read_keys(self, keys: list[str], group: ObjectGroup, slot: Slot) -> list[int]:
        """Read whole objects into the slot's first rows. For each key its size, or a code."""
        pointers = [slot.pointer(row) for row in range(len(keys))]
        return self.calls.get(keys, pointers, [[group.most_stored_bytes]] * len(keys), group.stored_sizes, slot.motion)

    def write(self, objects: Sequence[Staged], *, keep: bool = False, owners: Sequence[str] = ()) -> list[int]:
        keys, sizes = [one.key for one in objects], [[one.size] for one in objects]
        pointers, motions = [one.slot.pointer(one.row) for one in objects], [one.slot.motion for one in objects]
        return self.calls.put(keys, pointers, sizes, motions, keep=keep, owners=owners)

    def remove(self, keys: list[str]) -> None:
        with contextlib.suppress(StoreCallError):  # counted by the call
            self.calls.call("remove", (0, int(Code.OBJECT_NOT_FOUND)), lambda: self.calls.client.remove(keys))

    def remove_unused(self, keys: list[str]) -> list[bool]:
        """Whether each object was removed. An object with a lease stays."""
        expected = (0, int(Code.OBJECT_NOT_FOUND), int(Code.OBJECT_HAS_LEASE))
        try:
            codes = self.calls.call("remove", expected, lambda: self.calls.client.remove_unused(keys))
        except StoreCallError:  # counted by the call
            return [False] * len(keys)
        return [code == 0 for code in codes]

    def reject(self, batch: Batch, positions: Sequence[int]) -> None:
        if positions:
            batch.run.outcome.worsen(Result.FAILED)
            self.damaged_loads.append(batch.run.job.job_id)
            keys = self._objects.stored_keys(batch.run.job, batch.run.keys, batch.group, positions)
            self.reject_keys(keys, len(positions))

    def reject_keys(self, keys: list[str], blocks: int) -> None:
        """The store returned other bytes than were stored for so many blocks. Nobody shall read these objects again."""
        meaning = "the store returned a changed object, or the object of another key; it is removed and computed again"
        if keys:
            self.calls.faults.record("get wrong checksum", meaning, count=blocks)
            self.remove(keys)

    def _get_objects(self, batch: Batch) -> Sizes:
        keys = [batch.run.keys[p] for p in batch.positions]
        if self.into_blocks:
            pointers, sizes = batch.group.segments([batch.run.job.block_ids[p] for p in batch.positions], batch.slot)
            codes = self.calls.get(keys, pointers, sizes, batch.group.stored_sizes, batch.slot.motion)
        else:
            codes = self.read_keys(keys, batch.group, batch.slot)
        answers = dict(zip(batch.positions, codes, strict=True))
        failed = {position: code for position, code in answers.items() if code <= 0}
        self.reject(batch, self._unreadable(batch, failed))
        _note_failures(batch, failed)
        return {position: size for position, size in answers.items() if position not in failed}

    def _unreadable(self, batch: Batch, failed: dict[int, int]) -> list[int]:
        """The positions whose get has failed because the object is damaged.

        Mooncake answers a get of an object of the wrong size with codes that also have other causes, so the master is asked.
        """
        changed = [p for p, code in failed.items() if code == Code.CHECKSUM_MISMATCH]
        suspects = [p for p, code in failed.items() if code in (Code.INVALID_PARAMS, Code.TRANSFER_FAIL)]
        sizes = [one.size for one in self.calls.locate([batch.run.keys[p] for p in suspects])] if suspects else []
        right_sizes = batch.group.stored_sizes
        return changed + [p for p, size in zip(suspects, sizes, strict=True) if size and size not in right_sizes]

    def _get_heads(self, batch: Batch) -> Sizes:
        """Read this rank's heads from objects of another tensor parallel size."""
        ranges_of = ranges_into_block if self.into_blocks else ranges_into_row
        ranges: list[Part] = []
        positions: list[int] = []
        for row, position in enumerate(batch.positions):
            of_row = ranges_of(self._objects, batch.run.job, batch.group, position, batch.address(row))
            ranges += of_row
            positions += [position] * len(of_row)
        codes = self.calls.get_ranges(ranges, batch.slot.motion)
        failed = {position: code for position, code in zip(positions, codes, strict=True) if code != 0}
        self.reject(batch, [p for p, code in failed.items() if code == Code.CHECKSUM_MISMATCH])
        _note_failures(batch, failed)
        return {position: batch.group.object_bytes for position in batch.positions if position not in failed}

    def _get_packed_heads(self, batch: Batch) -> Sizes:
        """A head has no fixed place in a packed object. So each object is read whole, into a buffer, a few blocks at a time."""
        objects, group, job = self._objects, batch.group, batch.run.job
        size = source_bytes(objects, group, objects.heads.total // group.form.of)
        of_block = size * len(objects.keys_at(job, batch.positions[0]))
        count, buffer_bytes = max(1, BUFFER_BYTES // of_block), max(BUFFER_BYTES, of_block)
        buffer = self.buffers.take(buffer_bytes) or self.buffers.add(registered(self.calls.client, buffer_bytes))
        codes: dict[int, int] = {}
        try:
            for first in range(0, len(batch.positions), count):
                if not batch.slot.motion.goes_on:  # or late bytes could reach the buffer
                    codes |= self._collect(batch, slice(first, first + count), buffer.address, size)
        finally:
            self.buffers.give_back(buffer, int(Code.TRANSFER_FAIL) if batch.slot.motion.goes_on else 0)
        self.reject(batch, [p for p, code in codes.items() if code == Code.CHECKSUM_MISMATCH])
        _note_failures(batch, {position: code for position, code in codes.items() if code != 0})
        return {position: group.object_bytes for position, code in codes.items() if code == 0}

    def _collect(self, batch: Batch, some: slice, buffer: int, size: int) -> dict[int, int]:
        """For each of some positions, 0 if its row has its object now, or a code."""
        job, positions = batch.run.job, batch.positions[some]
        keys_of = {position: self._objects.keys_at(job, position) for position in positions}
        keys = [key for its_keys in keys_of.values() for key in its_keys]
        places = range(buffer, buffer + len(keys) * size, size)
        read = self.calls.get(
            keys, [[one] for one in places], [[size]] * len(keys), range(1, size + 1), batch.slot.motion
        )
        fetched, codes = Fetched(dict(zip(keys, zip(places, read, strict=True), strict=True))), {}
        for position, row in zip(positions, batch.slot.addresses[some], strict=False):
            if errors := [code for code in map(fetched.size_of, keys_of[position]) if code < 0]:
                codes[position] = max(errors, key=is_indeterminate)
            else:
                is_whole = collect_heads(self._objects, job, batch.group, position, fetched, row)
                codes[position] = 0 if is_whole else int(Code.CHECKSUM_MISMATCH)
        return codes


def _note_failures(batch: Batch, failed: dict[int, int]) -> None:
    for position, code in failed.items():
        batch.run.note(position, classify_get(code, batch.group.object_bytes), code)
