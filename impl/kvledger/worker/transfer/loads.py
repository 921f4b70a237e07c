"""Loads: the store writes into KV blocks directly, or the rank copies from shared memory or a staging slot into the blocks.

A block counts as loaded only after its trailer was checked. A wrong object is counted and removed, and vLLM computes the block.
"""

import ctypes
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import compress
from typing import cast

import numpy as np

from kvledger.keys import Piece
from kvledger.local_store.shared_memory import Located
from kvledger.mooncake.codes import Code, is_indeterminate
from kvledger.protocol import Breaker, Result
from kvledger.worker.memory.checksum import ENTRY_BYTES
from kvledger.worker.memory.compression import unpack
from kvledger.worker.memory.gpudirect import no_flush
from kvledger.worker.memory.head_layouts import HeadsByLayer
from kvledger.worker.memory.one_pass import Objects, OnePass
from kvledger.worker.memory.staging import Slot, StagingArea
from kvledger.worker.transfer.base import JobRun, Transfer
from kvledger.worker.transfer.context import ObjectGroup, RankContext
from kvledger.worker.transfer.outcome import classify_get
from kvledger.worker.transfer.upgrade import store_again

HeadRanges = Callable[[int, Piece, int], Sequence[tuple[int, int, int]]]
"""Where heads go. Takes a row of the batch, some heads, and the number of heads in their object. Returns address, size and offset
in the object for each range of their bytes."""
Range = tuple[int, str, int, int, int]
"""Bytes to read: position in the job, key, target address, size, and offset in the object."""
NO_PROOF = "objects without a matching checksum of their bytes are read over TCP"


class LoadTransfer(Transfer):
    """The calls and checks of both modes. Row i of a slot belongs to position `batch[i]` of the job."""

    def _await_blocks(self, run: JobRun) -> None:
        """An earlier step may still write the target blocks. That wait is the GPU's time, not the load's."""
        with self.context.load_times.counting(run.job.job_id, -1):
            run.fence.wait(self.context.fence_timeout_s)

    def _get(self, run: JobRun, group: ObjectGroup, batch: Sequence[int], slot: Slot) -> Sequence[int]:
        """Read whole objects. Returns the positions that arrived."""
        whole = group.object_bytes
        if self.touches_blocks:
            pointers, sizes = group.segments([run.job.block_ids[p] for p in batch], slot)
        else:
            pointers, sizes = [slot.pointer(row) for row in range(len(batch))], [[whole]] * len(batch)
        run.moving = True
        codes = self.context.get([run.keys[p] for p in batch], pointers, sizes, group.stored_sizes)
        run.moving = any(is_indeterminate(c) for c in codes)
        failed = {p: code for p, code in zip(batch, _unpacked(group, slot, codes), strict=True) if code != whole}
        wrong = [p for p, code in failed.items() if code > 0 or code == Code.CHECKSUM_MISMATCH]
        self._reject(run, group, wrong + self._of_wrong_size(run, group, failed))
        return _arrived(run, batch, failed, whole)

    def _of_wrong_size(self, run: JobRun, group: ObjectGroup, failed: dict[int, int]) -> list[int]:
        """Mooncake answers a get of such an object with codes that also have other causes, so the master is asked."""
        suspects = [p for p, code in failed.items() if code in (Code.INVALID_PARAMS, Code.TRANSFER_FAIL)]
        sizes = self.context.stored_sizes([run.keys[p] for p in suspects])
        return [p for p, size in zip(suspects, sizes, strict=True) if size and size not in group.stored_sizes]

    def _head_ranges(
        self, run: JobRun, group: ObjectGroup, batch: Sequence[int], slot: Slot, place: HeadRanges
    ) -> list[Range]:
        """Where this rank's heads lie in objects of other tensor parallel sizes."""
        head_bytes = group.layout.object_bytes // self.context.heads.per_shard
        trailer_at = 0 if self.touches_blocks else group.layout.object_bytes
        reads: list[Range] = []
        for row, position in enumerate(batch):
            for key, piece, width in self.context.sources(run.job, position):
                reads += [(position, key, *where) for where in place(row, piece, width)]
                if group.checksum.trailer_bytes:
                    address = slot.pointer(row)[0] + trailer_at + piece.at * ENTRY_BYTES
                    offset = width * head_bytes + piece.skip * ENTRY_BYTES
                    reads.append((position, key, address, piece.heads * ENTRY_BYTES, offset))
        return reads

    def _get_heads(
        self, run: JobRun, group: ObjectGroup, batch: Sequence[int], slot: Slot, place: HeadRanges
    ) -> Sequence[int]:
        """Read this rank's heads from objects of other tensor parallel sizes. Returns the positions that arrived."""
        positions, *columns = map(list, zip(*self._head_ranges(run, group, batch, slot, place), strict=True))
        run.moving = True
        codes = self.context.get_ranges(*columns)
        run.moving = any(is_indeterminate(c) for c in codes)
        failed = {position: code for position, code in zip(positions, codes, strict=True) if code != 0}
        return _arrived(run, batch, failed, group.object_bytes)

    def _verified(
        self, run: JobRun, group: ObjectGroup, batch: Sequence[int], arrived: Sequence[int], slot: Slot
    ) -> Sequence[int]:
        """`DmaAnything`: the positions that arrived and have the right trailer."""
        rows = slot.some(_rows(batch, arrived))[:, : group.object_bytes]
        wrong = {arrived[i] for i in group.checksum.wrong(rows, self.context.block_keys(run.job, arrived))}
        self._reject(run, group, sorted(wrong))
        return store_again(self, run, group, batch, [p for p in arrived if p not in wrong], slot)

    def _reject(self, run: JobRun, group: ObjectGroup, positions: Sequence[int]) -> None:
        """The store returned other bytes than were stored. Nobody shall read these objects again."""
        if not positions:
            return
        meaning = "the store returned a changed object, or the object of another key; it is removed and computed again"
        self.context.faults.record("get wrong checksum", meaning, count=len(positions))
        run.outcome.worsen(Result.FAILED)
        self.context.remove(self._keys(run, group, positions))

    def _keys(self, run: JobRun, group: ObjectGroup, positions: Sequence[int]) -> list[str]:
        """The objects from which these positions are read."""
        if group.form.of:
            return [key for p in positions for key, _, _ in self.context.sources(run.job, p)]
        return [run.keys[p] for p in positions]


class DirectLoad(LoadTransfer):
    """Gets KV into the blocks themselves, and trailers into a slot."""

    touches_blocks = True

    def __init__(
        self, context: RankContext, breaker: Breaker, staging: StagingArea, flush: Callable[[], None] = no_flush
    ) -> None:
        super().__init__(context, breaker, staging)
        self._flush = flush

    def _move(self, run: JobRun) -> None:
        self._await_blocks(run)
        super()._move(run)

    def _move_batch(self, run: JobRun, group: ObjectGroup, batch: Sequence[int], slot: Slot) -> None:
        blocks, layout = [run.job.block_ids[p] for p in batch], group.layout
        slot.rows.zero_()  # the trailer of an earlier load must not pass for this load
        if not group.form.of:
            arrived = self._get(run, group, batch, slot)
        elif isinstance(layout, HeadsByLayer):
            arrived = self._get_heads(
                run, group, batch, slot, lambda row, piece, n: layout.ranges(blocks[row], piece, n)
            )
        else:
            raise TypeError(f"job {run.job.job_id} names shards, and {layout.describe()} has no known place for heads")
        moving, run.moving = run.moving, True  # if the flush raises, writes may still reach the blocks
        self._flush()
        run.moving = moving
        run.outcome.prove(self._verified(run, group, batch, arrived, slot))


class StagedLoad(LoadTransfer):
    """Reads objects from shared memory, or gets them into a slot, and copies them into blocks. Several threads may use one object.

    On a CPU the copy into the blocks also takes the sum (`one_pass.py`). Otherwise a row is checked before it is copied.
    """

    touches_blocks = False

    def _move(self, run: JobRun) -> None:
        for group in filter(_needs_no_slot, run.groups):
            self._load_shared(run, group, group.positions, None)
        super()._move(run)

    def _move_batch(self, run: JobRun, group: ObjectGroup, batch: Sequence[int], slot: Slot) -> None:
        if not _needs_no_slot(group):
            self._load_shared(run, group, batch, slot)
        if not (batch := [p for p in batch if p in run.outcome.unproven]):
            return
        slot = slot.subslot(0, len(batch))
        if group.form.of:
            arrived = self._get_heads(run, group, batch, slot, partial(self._place, group, slot))
        else:
            arrived = self._get(run, group, batch, slot)
        if group.one_pass is not None and group.one_pass.reaches_blocks:
            objects = _in_rows(group, slot, _rows(batch, arrived))
            right = self._copy_and_check(run, group.one_pass, group, arrived, objects, settled=True)
            self._reject(run, group, sorted(set(arrived) - set(right)))
            run.outcome.prove(store_again(self, run, group, batch, right, slot))
        elif verified := self._verified(run, group, batch, arrived, slot):
            self._fill(run, group, batch, verified, slot)

    def _place(self, group: ObjectGroup, slot: Slot, row: int, piece: Piece, width: int) -> list[tuple[int, int, int]]:
        if isinstance(group.layout, HeadsByLayer):
            return group.layout.staged_ranges(slot.pointer(row)[0], piece, width)
        size = group.layout.object_bytes // self.context.heads.per_shard
        return [(slot.pointer(row)[0] + piece.at * size, piece.heads * size, piece.skip * size)]

    # -- shared memory ---------------------------------------------------------

    def _load_shared(self, run: JobRun, group: ObjectGroup, batch: Sequence[int], slot: Slot | None) -> None:
        """Load the objects that lie in shared memory and prove themselves.

        The store may give that memory to another object at any time, so the sum is taken of this rank's own copy. A mismatch is
        no fault of the store, which may have evicted the object meanwhile. The get that follows decides that.
        """
        shared, begin = self.context.shared, self.context.clock()
        if shared is None:
            return
        if not group.checksum.can_prove:
            shared.say_once(NO_PROOF)
            return
        keys = self._keys(run, group, batch)
        with self.context.silence.call():
            located = self.context.locations.of(run.job.job_id, keys, shared.locate, self.context.object_keys)
        if located is None:
            return
        one_pass = _loop_for_shared_memory(group)
        if slot is not None and not (one_pass and one_pass.reaches(slot)):
            sizes = self._load_through_rows(run, group, batch, slot, located)
        else:
            sizes = self._load_in_place(run, cast("OnePass", one_pass), group, batch, slot, located)
        loaded = [size for position, size in sizes.items() if position not in run.outcome.unproven]
        if loaded:
            self.context.count_shared_get(loaded, self.context.clock() - begin)
        if len(loaded) < len(sizes):
            shared.say_once(NO_PROOF)

    def _load_in_place(
        self,
        run: JobRun,
        one_pass: OnePass,
        group: ObjectGroup,
        batch: Sequence[int],
        slot: Slot | None,
        located: Located,
    ) -> dict[int, int]:
        """The loop reads the store's memory itself. Returns the size of each position that it has tried."""
        found, objects = (self._find_heads if group.form.of else self._find)(run, group, batch, located)
        if slot is None:
            run.outcome.prove(self._copy_and_check(run, one_pass, group, found, objects, settled=False))
        elif found:
            right = one_pass.load_rows(objects, slot, group.checksum, self.context.block_keys(run.job, found))
            self._fill(run, group, found, list(compress(found, right)), slot.subslot(0, len(found)))
        return dict.fromkeys(found, group.object_bytes)

    def _find(
        self, run: JobRun, group: ObjectGroup, batch: Sequence[int], located: Located
    ) -> tuple[list[int], Objects]:
        """The positions whose objects are in shared memory. The loop must never read an object of another size."""
        places = {p: located.objects.get(run.keys[p], (0, 0)) for p in batch}
        addresses = {p: address for p, (address, size) in places.items() if size == group.object_bytes}
        return [*addresses], Objects.at([*addresses.values()], group.layout.object_bytes, group.checksum.trailer_bytes)

    def _find_heads(
        self, run: JobRun, group: ObjectGroup, batch: Sequence[int], located: Located
    ) -> tuple[list[int], Objects]:
        """The same for heads that lie in the objects of another tensor parallel size."""
        head_bytes, found, bases, trailers = group.layout.object_bytes // group.layout.parts, [], [], []
        for position in batch:
            sources = [
                (located.objects.get(key, (0, 0)), piece, width)
                for key, piece, width in self.context.sources(run.job, position)
            ]
            if all(size == width * (head_bytes + ENTRY_BYTES) for (_, size), _, width in sources):
                found.append(position)
                for (address, _), piece, width in sources:
                    bases += [address + (piece.skip - piece.at) * head_bytes] * piece.heads
                    entries = address + width * head_bytes + piece.skip * ENTRY_BYTES
                    trailers.append(ctypes.string_at(entries, piece.heads * ENTRY_BYTES))
        return found, Objects(np.array(bases, np.int64).reshape(len(found), group.layout.parts), b"".join(trailers))

    def _load_through_rows(
        self, run: JobRun, group: ObjectGroup, batch: Sequence[int], slot: Slot, located: Located
    ) -> dict[int, int]:
        """Copy each object into its row first, and unpack it there. Returns the size of each position that was read."""
        rows, sizes = slot.rows[:, : group.object_bytes].numpy(), {}
        for row, position in enumerate(batch):
            if group.form.of:
                ranges = self._head_ranges(
                    run, group, [position], slot.subslot(row, 1), partial(self._place, group, slot.subslot(row, 1))
                )
                size = sum(located.read(key, address, size, offset) for _, key, address, size, offset in ranges)
            else:
                size = located.read(run.keys[position], slot.pointer(row)[0], group.object_bytes)
            if unpack(rows[row], size) if group.is_compressed else size == group.object_bytes:
                sizes[position] = size
        read, their_rows = [*sizes], _rows(batch, [*sizes])
        if group.one_pass is not None and group.one_pass.reaches_blocks:
            objects = _in_rows(group, slot, their_rows)
            run.outcome.prove(self._copy_and_check(run, group.one_pass, group, read, objects, settled=False))
        else:
            right = map(
                group.checksum.proves, (rows[row] for row in their_rows), self.context.block_keys(run.job, read)
            )
            self._fill(run, group, batch, list(compress(read, right)), slot)
        return sizes

    # -- into the blocks -------------------------------------------------------

    @contextmanager
    def _guarded(self, run: JobRun) -> Iterator[None]:
        """The blocks may be written. The job is not given up meanwhile, so nothing in here may wait for the store."""
        self._await_blocks(run)
        self.context.check_active(run.job, guarded=True)
        yield
        self.context.check_active(run.job)

    def _copy_and_check(
        self,
        run: JobRun,
        one_pass: OnePass,
        group: ObjectGroup,
        positions: Sequence[int],
        objects: Objects,
        *,
        settled: bool,
    ) -> list[int]:
        """Returns the positions whose blocks are right now."""
        if not positions:
            return []
        block_ids, keys = [run.job.block_ids[p] for p in positions], self.context.block_keys(run.job, positions)
        with self._guarded(run):
            right = one_pass.load(objects, block_ids, group.checksum, keys, settled=settled)
        return list(compress(positions, right))

    def _fill(self, run: JobRun, group: ObjectGroup, batch: Sequence[int], verified: Sequence[int], slot: Slot) -> None:
        """Copy checked rows into the blocks."""
        if not verified:
            return
        rows = slot.some(_rows(batch, verified))[:, : group.layout.object_bytes]
        with self._guarded(run):
            group.layout.scatter([run.job.block_ids[p] for p in verified], rows)
        run.outcome.prove(verified)


def _loop_for_shared_memory(group: ObjectGroup) -> OnePass | None:
    """None if the objects must be unpacked or sorted in staging rows first."""
    is_scattered = group.form.of and isinstance(group.layout, HeadsByLayer)
    return None if group.is_compressed or is_scattered else group.one_pass


def _needs_no_slot(group: ObjectGroup) -> bool:
    """Whether the loop copies from shared memory straight into the blocks."""
    return (one_pass := _loop_for_shared_memory(group)) is not None and one_pass.reaches_blocks


def _in_rows(group: ObjectGroup, slot: Slot, rows: Sequence[int]) -> Objects:
    return Objects.at([slot.pointer(row)[0] for row in rows], group.layout.object_bytes, group.checksum.trailer_bytes)


def _unpacked(group: ObjectGroup, slot: Slot, codes: list[int]) -> list[int]:
    """Unpack what has arrived. The codes again, with the full size for each object that could be unpacked."""
    if not group.is_compressed:
        return codes
    rows = zip(slot.rows[:, : group.object_bytes].numpy(), codes, strict=True)
    return [group.object_bytes if unpack(row, code) else code for row, code in rows]


def _rows(batch: Sequence[int], positions: Sequence[int]) -> list[int]:
    wanted = set(positions)
    return [row for row, position in enumerate(batch) if position in wanted]


def _arrived(run: JobRun, batch: Sequence[int], failed: dict[int, int], whole: int) -> list[int]:
    """Note the codes of the positions that failed. Returns the other positions."""
    for position, code in failed.items():
        run.note(position, classify_get(code, whole), code)
    return [position for position in batch if position not in failed]
