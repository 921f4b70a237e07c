"""The last steps of a load: check the objects, and copy them into KV blocks. No other code of a staged load writes a block.

On a CPU the copy into the blocks also takes the sum (`one_pass.py`). Otherwise a row is checked before it is copied.
`settled` says that nobody could change the bytes while they were read. Only then may an object without a sum pass by its tag.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import compress

from kvledger.worker.memory.one_pass import Objects, OnePass
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.batch import Batch, JobRun, Sizes
from kvledger.worker.transfer.codec import check_rows
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.objects import ObjectGroup

Find = Callable[[Sequence[int]], Iterator[tuple[list[int], Objects]]]
"""Gives, a portion at a time, those of some positions whose objects lie in host memory, and these objects."""


def await_blocks(context: RankContext, run: JobRun) -> None:
    """An earlier step may still write the target blocks. That wait is the GPU's time, not the load's."""
    if not run.has_passed_fence:
        with context.load_times.counting(run.job.job_id, -1):
            run.fence.wait(context.fence_timeout_s)
        run.has_passed_fence = True


class BlockWriter:
    """Thread-safe. `positions` are in the order of their batch. Each `from_` method returns those whose blocks are right now."""

    def __init__(self, context: RankContext) -> None:
        self.context = context

    def from_rows(self, batch: Batch, sizes: Sizes, *, settled: bool) -> list[int]:
        """The objects lie in their staging rows, with the sizes that `decode` has given."""
        group, loop, positions = batch.group, batch.group.one_pass, list(sizes)
        if loop is not None and loop.reaches_blocks:
            objects = loop.objects(batch.addresses_of(positions), list(sizes.values()), group.checksum)
            return self.from_memory(batch.run, group, loop, positions, objects, settled=settled)
        right = check_rows(self.context.objects, batch, sizes, settled=settled)
        self.fill(batch, right)
        return right

    def from_memory(
        self,
        run: JobRun,
        group: ObjectGroup,
        loop: OnePass,
        positions: Sequence[int],
        objects: Objects,
        *,
        settled: bool,
    ) -> list[int]:
        """The objects lie anywhere in host memory, and the loop copies and checks them in one pass."""
        if not positions:
            return []
        block_ids, keys = [run.job.block_ids[p] for p in positions], self.context.objects.block_keys(run.job, positions)
        with self._guarded(run):
            right = loop.load(objects, block_ids, group.checksum, keys, settled=settled)
        return list(compress(positions, right))

    def from_memory_through_rows(
        self, run: JobRun, group: ObjectGroup, loop: OnePass, find: Find, slot: Slot, *, settled: bool
    ) -> list[int]:
        """The same beside a GPU, whose blocks the loop cannot reach. The loop checks while it fills the slot, batch by batch."""
        rows, right = len(slot.rows), []
        for first in range(0, len(group.positions), rows):
            positions, checked = group.positions[first : first + rows], list[int]()
            batch = Batch(run, group, positions, slot.subslot(0, len(positions)))
            row_of = dict(zip(positions, batch.slot.addresses, strict=True))
            key_of = dict(zip(positions, self.context.objects.block_keys(run.job, positions), strict=True))
            for found, objects in find(positions):
                targets, keys = [row_of[p] for p in found], [key_of[p] for p in found]
                checked += compress(found, loop.load_rows(objects, targets, group.checksum, keys, settled=settled))
            self.fill(batch, checked)
            right += checked
        return right

    def fill(self, batch: Batch, checked: Sequence[int]) -> None:
        """Copy checked rows into the blocks."""
        if not checked:
            return
        run, layout = batch.run, batch.group.layout
        rows = batch.slot.some(batch.rows_of(checked))[:, : layout.object_bytes]
        with self._guarded(run):
            layout.scatter([run.job.block_ids[p] for p in checked], rows)

    @contextmanager
    def _guarded(self, run: JobRun) -> Iterator[None]:
        """The blocks may be written. The job is not given up meanwhile, so nothing in here may wait for the store or a disk."""
        await_blocks(self.context, run)
        self.context.check_active(run.job, guarded=True)
        yield
        self.context.check_active(run.job)
