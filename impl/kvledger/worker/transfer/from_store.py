"""A source of loads: a get through the store's client."""

from collections.abc import Sequence

from kvledger.mooncake.codes import Code, is_indeterminate
from kvledger.protocol import Result
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.head_ranges import Range, ranges_into_block, ranges_into_row
from kvledger.worker.transfer.load_batch import Batch, Sizes, stored_keys
from kvledger.worker.transfer.outcome import classify_get


class StoreSource:
    """Reads into staging rows. With `into_blocks` the KV goes into the blocks, and only the trailers go into the rows."""

    def __init__(self, context: RankContext, *, into_blocks: bool) -> None:
        self._context = context
        self._into_blocks = into_blocks

    def read(self, batch: Batch) -> Sizes:
        """Returns what has arrived. The job's outcome gets the store's code for every other position."""
        return self._get_heads(batch) if batch.group.form.of else self._get_objects(batch)

    def reject(self, batch: Batch, positions: Sequence[int]) -> None:
        """The store returned other bytes than were stored. Nobody shall read these objects again."""
        if not positions:
            return
        meaning = "the store returned a changed object, or the object of another key; it is removed and computed again"
        self._context.faults.record("get wrong checksum", meaning, count=len(positions))
        batch.run.outcome.worsen(Result.FAILED)
        self._context.remove(stored_keys(self._context, batch.run, batch.group, positions))

    def _get_objects(self, batch: Batch) -> Sizes:
        run, group, count = batch.run, batch.group, len(batch.positions)
        if self._into_blocks:
            pointers, sizes = group.segments([run.job.block_ids[p] for p in batch.positions], batch.slot)
        else:
            pointers, sizes = [batch.slot.pointer(row) for row in range(count)], [[group.most_stored_bytes]] * count
        run.moving = True
        codes = self._context.get([run.keys[p] for p in batch.positions], pointers, sizes, group.stored_sizes)
        run.moving = any(map(is_indeterminate, codes))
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
        sizes = self._context.stored_sizes([batch.run.keys[p] for p in suspects])
        right_sizes = batch.group.stored_sizes
        return changed + [p for p, size in zip(suspects, sizes, strict=True) if size and size not in right_sizes]

    def _get_heads(self, batch: Batch) -> Sizes:
        """Read this rank's heads from objects of another tensor parallel size."""
        ranges_of = ranges_into_block if self._into_blocks else ranges_into_row
        ranges: list[Range] = []
        positions: list[int] = []
        for row, position in enumerate(batch.positions):
            of_row = ranges_of(self._context, batch, row)
            ranges += of_row
            positions += [position] * len(of_row)
        batch.run.moving = True
        codes = self._context.get_ranges(*map(list, zip(*ranges, strict=True)))
        batch.run.moving = any(map(is_indeterminate, codes))
        failed = {position: code for position, code in zip(positions, codes, strict=True) if code != 0}
        _note_failures(batch, failed)
        return {position: batch.group.object_bytes for position in batch.positions if position not in failed}


def _note_failures(batch: Batch, failed: dict[int, int]) -> None:
    for position, code in failed.items():
        batch.run.note(position, classify_get(code, batch.group.object_bytes), code)
