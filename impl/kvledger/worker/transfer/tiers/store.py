"""The store, through its client."""

import contextlib
from collections.abc import Sequence

from kvledger.mooncake.codes import Code
from kvledger.protocol import Result
from kvledger.worker.transfer.batch import Batch, Sizes, Staged
from kvledger.worker.transfer.head_ranges import Range, ranges_into_block, ranges_into_row
from kvledger.worker.transfer.outcome import classify_get
from kvledger.worker.transfer.tiers.calls import StoreCallError, StoreCalls
from kvledger.worker.transfer.tiers.interface import Tier


class StoreTier(Tier):
    """Reads into staging rows. With `into_blocks` the KV goes into the blocks, and only the trailers go into the rows."""

    is_settled = True

    def __init__(self, calls: StoreCalls, *, into_blocks: bool = False) -> None:
        self.calls = calls
        self._objects = calls.objects
        self._into_blocks = into_blocks

    def has(self, keys: list[str]) -> list[int]:
        return self.calls.call("exists", (0, 1), lambda: self.calls.client.exists(keys))

    def read(self, batch: Batch) -> Sizes:
        return self._get_heads(batch) if batch.group.form.of else self._get_objects(batch)

    def write(self, objects: Sequence[Staged], *, keep: bool = False, owners: Sequence[str] = ()) -> list[int]:
        keys, sizes = [one.key for one in objects], [[one.size] for one in objects]
        pointers, motions = [one.slot.pointer(one.row) for one in objects], [one.slot.motion for one in objects]
        return self.calls.put(keys, pointers, sizes, motions, keep=keep, owners=owners)

    def remove(self, keys: list[str]) -> None:
        with contextlib.suppress(StoreCallError):  # counted by the call
            self.calls.call("remove", (0, int(Code.OBJECT_NOT_FOUND)), lambda: self.calls.client.remove(keys))

    def reject(self, batch: Batch, positions: Sequence[int]) -> None:
        """The store returned other bytes than were stored. Nobody shall read these objects again."""
        if not positions:
            return
        meaning = "the store returned a changed object, or the object of another key; it is removed and computed again"
        self.calls.faults.record("get wrong checksum", meaning, count=len(positions))
        batch.run.outcome.worsen(Result.FAILED)
        self.remove(self._objects.stored_keys(batch.run.job, batch.run.keys, batch.group, positions))

    def _get_objects(self, batch: Batch) -> Sizes:
        run, group, count = batch.run, batch.group, len(batch.positions)
        if self._into_blocks:
            pointers, sizes = group.segments([run.job.block_ids[p] for p in batch.positions], batch.slot)
        else:
            pointers, sizes = [batch.slot.pointer(row) for row in range(count)], [[group.most_stored_bytes]] * count
        keys = [run.keys[p] for p in batch.positions]
        codes = self.calls.get(keys, pointers, sizes, group.stored_sizes, batch.slot.motion)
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
        sizes = self.calls.stored_sizes([batch.run.keys[p] for p in suspects])
        right_sizes = batch.group.stored_sizes
        return changed + [p for p, size in zip(suspects, sizes, strict=True) if size and size not in right_sizes]

    def _get_heads(self, batch: Batch) -> Sizes:
        """Read this rank's heads from objects of another tensor parallel size."""
        ranges_of = ranges_into_block if self._into_blocks else ranges_into_row
        ranges: list[Range] = []
        positions: list[int] = []
        for row, position in enumerate(batch.positions):
            of_row = ranges_of(self._objects, batch, row)
            ranges += of_row
            positions += [position] * len(of_row)
        codes = self.calls.get_ranges(ranges, batch.slot.motion)
        failed = {position: code for position, code in zip(positions, codes, strict=True) if code != 0}
        _note_failures(batch, failed)
        return {position: batch.group.object_bytes for position in batch.positions if position not in failed}


def _note_failures(batch: Batch, failed: dict[int, int]) -> None:
    for position, code in failed.items():
        batch.run.note(position, classify_get(code, batch.group.object_bytes), code)
