"""Loads: the store's bytes go into KV blocks directly, or into a staging slot and from there into blocks."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from kvledger.keys import Piece
from kvledger.mooncake.codes import is_indeterminate
from kvledger.protocol import Breaker, Result
from kvledger.worker.context import NoSlotError, Part, RankContext
from kvledger.worker.head_layouts import HeadsByLayer
from kvledger.worker.outcome import classify_get
from kvledger.worker.staging import Slot, StagingArea
from kvledger.worker.transfer import Run, Transfer

Place = Callable[[int, Piece, int], Sequence[tuple[int, int, int]]]
"""Where heads go: for a position of the job, some heads, and how many there are in the object that they come from, address,
size and offset in the object of each run of their bytes."""


class DirectLoad(Transfer):
    """Gets of `batch_objects` blocks at most, into the blocks themselves."""

    touches_blocks = True

    def __init__(self, context: RankContext, breaker: Breaker, batch_objects: int) -> None:
        super().__init__(context, breaker)
        self._batch_objects = batch_objects

    def _move(self, run: Run) -> None:
        """The fence comes first: an earlier step may still write the target blocks."""
        run.fence.wait(self.context.fence_timeout_s)
        for part, batch in self._batches(run, self._batch_objects):
            if run.job.shards:
                arrived = get_elsewhere(self.context, run, batch, part.object_bytes, self._into_blocks(run, part))
            else:
                pointers, sizes = part.layout.segments([run.job.block_ids[p] for p in batch])
                arrived = get_batch(self.context, run, batch, pointers, sizes, part.object_bytes)
            run.outcome.prove(arrived)

    def _into_blocks(self, run: Run, part: Part) -> Place:
        layout = part.layout
        if not isinstance(layout, HeadsByLayer):
            raise TypeError(
                f"job {run.job.job_id} names shards, and nobody knows where heads lie in {layout.describe()}"
            )
        return lambda position, piece, width: layout.ranges(run.job.block_ids[position], piece, width)


class StagedLoad(Transfer):
    """Gets into a slot, then copies into the blocks."""

    touches_blocks = False

    def __init__(self, context: RankContext, breaker: Breaker, staging: StagingArea) -> None:
        super().__init__(context, breaker)
        self.staging = staging

    def _move(self, run: Run) -> None:
        """A failed batch ends the job: vLLM recomputes from the first bad block on."""
        for part in self.context.parts(run.job):
            left = part.positions
            while left and run.outcome.result is Result.DONE:
                self.context.go_on(run.job)
                with self._slot(run, min(len(left), self.staging.batch_objects)) as slot:
                    batch, left = left[: len(slot.rows)], left[len(slot.rows) :]
                    pointers, sizes = (
                        [slot.pointer(row) for row in range(len(batch))],
                        [[part.object_bytes]] * len(batch),
                    )
                    if run.job.shards:
                        place = self._into_slot(batch, slot, part.object_bytes)
                        arrived = get_elsewhere(self.context, run, batch, part.object_bytes, place)
                    else:
                        arrived = get_batch(self.context, run, batch, pointers, sizes, part.object_bytes)
                    self._fill(run, part, batch, arrived, slot)

    def _into_slot(self, batch: Sequence[int], slot: Slot, whole: int) -> Place:
        """One head after the other; row i of the slot is for position `batch[i]`."""
        size = whole // self.context.heads.per_shard
        start = {position: slot.pointer(row)[0] for row, position in enumerate(batch)}
        return lambda position, piece, _: [(start[position] + piece.at * size, piece.heads * size, piece.skip * size)]

    def _fill(self, run: Run, part: Part, batch: Sequence[int], arrived: Sequence[int], slot: Slot) -> None:
        """Copy what arrived from the slot into the blocks, in a stage that is not given up halfway.

        The slot's rows are the positions `batch` of the job. Only what is in its block by then has been loaded.
        """
        row_of = {position: row for row, position in enumerate(batch)}
        rows = slot.some([row_of[p] for p in arrived])[:, : part.object_bytes]
        broken = {arrived[i] for i in self.context.checksum.broken(rows)}
        if broken:
            self._reject(run, sorted(broken))
            arrived = [p for p in arrived if p not in broken]
            rows = slot.some([row_of[p] for p in arrived])
        if not arrived:
            return
        run.fence.wait(self.context.fence_timeout_s)  # an earlier step may still write the target blocks
        self.context.go_on(run.job, guarded=True)
        part.layout.scatter([run.job.block_ids[p] for p in arrived], rows[:, : part.layout.object_bytes])
        self.context.go_on(run.job)
        run.outcome.prove(arrived)

    def _reject(self, run: Run, positions: Sequence[int]) -> None:
        """These arrived, and are not what was stored: nobody shall read them again."""
        self.context.faults.record(
            "get wrong checksum", "objects that changed in the store or on the way; removed", count=len(positions)
        )
        for position in positions:
            run.note(position, Result.FAILED, 0)
        self.context.remove([run.names[p] for p in positions])

    @contextmanager
    def _slot(self, run: Run, count: int) -> Iterator[Slot]:
        """A slot for the next objects. One whose bytes may still move goes to quarantine instead of back."""
        slot = self.staging.take(count, self.context.slot_timeout_s)
        if slot is None:
            raise NoSlotError(self.context.slot_timeout_s)
        try:
            self.context.go_on(run.job)
            yield slot
        finally:
            if run.moving:
                self.staging.quarantine(slot)
            else:
                self.staging.give_back(slot)


def get_batch(
    context: RankContext,
    run: Run,
    batch: Sequence[int],
    pointers: list[list[int]],
    sizes: Sequence[list[int]],
    whole: int,
) -> Sequence[int]:
    """One call of the store; the positions that arrived whole, with so many bytes. Notes what failed."""
    run.moving = True
    codes = context.get([run.names[p] for p in batch], pointers, sizes, whole)
    run.moving = any(c < 0 and is_indeterminate(c) for c in codes)
    if codes.count(whole) == len(codes):
        return batch
    for position, code in zip(batch, codes, strict=True):
        if code != whole:
            run.note(position, classify_get(code, whole), code)
    return [position for position, code in zip(batch, codes, strict=True) if code == whole]


def get_elsewhere(context: RankContext, run: Run, batch: Sequence[int], whole: int, place: Place) -> Sequence[int]:
    """As `get_batch`, of objects that engines of other tensor parallel sizes may have stored: of each block the heads of this
    rank, out of as many objects as they lie in.
    """
    heads = context.heads
    names: list[str] = []
    pointers: list[int] = []
    sizes: list[int] = []
    offsets: list[int] = []
    positions: list[int] = []
    for position in batch:
        of = run.job.shards[position] or heads.shards
        for piece in heads.pieces(context.shard, of):
            name = run.job.hashes[position]
            keys = context.keys.object_keys(shard=piece.shard, names=[name], epoch=run.job.epoch, of=of)
            for pointer, size, offset in place(position, piece, heads.total // of):
                names += keys
                pointers.append(pointer)
                sizes.append(size)
                offsets.append(offset)
                positions.append(position)
    run.moving = True
    codes = context.get_parts(names, pointers, sizes, offsets)
    run.moving = any(is_indeterminate(c) for c in codes)
    failed = {position: code for position, code in zip(positions, codes, strict=True) if code != 0}
    for position, code in failed.items():
        run.note(position, classify_get(code, whole), code)
    return [position for position in batch if position not in failed]
