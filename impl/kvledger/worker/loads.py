"""Loads: the store's bytes go into KV blocks directly, or into a staging slot and from there into blocks.

A block counts as loaded only after its trailer was checked. A wrong object is counted and removed, and vLLM computes the block.
"""

from collections.abc import Callable, Sequence
from functools import partial

import torch

from kvledger.keys import Piece
from kvledger.local_store.shared_memory import Located
from kvledger.mooncake.codes import Code, is_indeterminate
from kvledger.protocol import Breaker, Result
from kvledger.worker.checksum import ENTRY_BYTES
from kvledger.worker.compression import unpack
from kvledger.worker.context import Part, RankContext
from kvledger.worker.gpudirect import no_flush
from kvledger.worker.head_layouts import HeadsByLayer
from kvledger.worker.layout import Fetch
from kvledger.worker.outcome import classify_get
from kvledger.worker.staging import Slot, StagingArea
from kvledger.worker.transfer import Run, Transfer
from kvledger.worker.upgrade import store_again

Place = Callable[[int, Piece, int], Sequence[tuple[int, int, int]]]
"""Where heads go. Takes a row of the batch, some heads, and the number of heads in their object. Returns address, size and offset
in the object for each range of their bytes."""
Range = tuple[int, str, int, int, int]
"""Bytes to read: position in the job, key, target address, size, and offset in the object."""
NO_PROOF = "objects without a matching checksum of their bytes are read over TCP"


class Load(Transfer):
    """The calls and checks of both modes. Row i of a slot belongs to position `batch[i]` of the job."""

    def _await_blocks(self, run: Run) -> None:
        """An earlier step may still write the target blocks. That wait is the GPU's time, not the load's."""
        with self.context.load_times.counting(run.job.job_id, -1):
            run.fence.wait(self.context.fence_timeout_s)

    def _get(self, run: Run, part: Part, batch: Sequence[int], slot: Slot) -> Sequence[int]:
        """Read whole objects. Returns the positions that arrived."""
        whole = part.object_bytes
        if self.touches_blocks:
            pointers, sizes = part.segments([run.job.block_ids[p] for p in batch], slot)
        else:
            pointers, sizes = [slot.pointer(row) for row in range(len(batch))], [[whole]] * len(batch)
        run.moving = True
        codes = self.context.get([run.names[p] for p in batch], pointers, sizes, part.stored_sizes)
        run.moving = any(is_indeterminate(c) for c in codes)
        failed = {p: code for p, code in zip(batch, _unpacked(part, slot, codes), strict=True) if code != whole}
        wrong = [p for p, code in failed.items() if code > 0 or code == Code.CHECKSUM_MISMATCH]
        self._reject(run, part, wrong + self._of_wrong_size(run, part, failed))
        return _arrived(run, batch, failed, whole)

    def _of_wrong_size(self, run: Run, part: Part, failed: dict[int, int]) -> list[int]:
        """Mooncake answers a get of such an object with codes that also have other causes, so the master is asked."""
        suspects = [p for p, code in failed.items() if code in (Code.INVALID_PARAMS, Code.TRANSFER_FAIL)]
        sizes = self.context.stored_sizes([run.names[p] for p in suspects])
        return [p for p, size in zip(suspects, sizes, strict=True) if size and size not in part.stored_sizes]

    def _head_ranges(self, run: Run, part: Part, batch: Sequence[int], slot: Slot, place: Place) -> list[Range]:
        """Where this rank's heads lie in objects of other tensor parallel sizes."""
        head_bytes = part.layout.object_bytes // self.context.heads.per_shard
        trailer_at = 0 if self.touches_blocks else part.layout.object_bytes
        reads: list[Range] = []
        for row, position in enumerate(batch):
            for key, piece, width in self.context.sources(run.job, position):
                reads += [(position, key, *where) for where in place(row, piece, width)]
                if part.checksum.trailer_bytes:
                    address = slot.pointer(row)[0] + trailer_at + piece.at * ENTRY_BYTES
                    offset = width * head_bytes + piece.skip * ENTRY_BYTES
                    reads.append((position, key, address, piece.heads * ENTRY_BYTES, offset))
        return reads

    def _get_heads(self, run: Run, part: Part, batch: Sequence[int], slot: Slot, place: Place) -> Sequence[int]:
        """Read this rank's heads from objects of other tensor parallel sizes. Returns the positions that arrived."""
        positions, *columns = map(list, zip(*self._head_ranges(run, part, batch, slot, place), strict=True))
        run.moving = True
        codes = self.context.get_parts(*columns)
        run.moving = any(is_indeterminate(c) for c in codes)
        failed = {position: code for position, code in zip(positions, codes, strict=True) if code != 0}
        return _arrived(run, batch, failed, part.object_bytes)

    def _verified(
        self, run: Run, part: Part, batch: Sequence[int], arrived: Sequence[int], slot: Slot
    ) -> Sequence[int]:
        """`DmaAnything`: the positions that arrived and have the right trailer."""
        rows = slot.some(_rows(batch, arrived))[:, : part.object_bytes]
        wrong = {arrived[i] for i in part.checksum.wrong(rows, self.context.block_keys(run.job, arrived))}
        self._reject(run, part, sorted(wrong))
        return store_again(self, run, part, batch, [p for p in arrived if p not in wrong], slot)

    def _reject(self, run: Run, part: Part, positions: Sequence[int]) -> None:
        """The store returned other bytes than were stored. Nobody shall read these objects again."""
        if not positions:
            return
        meaning = "the store returned a changed object, or the object of another key; it is removed and computed again"
        self.context.faults.record("get wrong checksum", meaning, count=len(positions))
        run.outcome.worsen(Result.FAILED)
        self.context.remove(self._keys(run, part, positions))

    def _keys(self, run: Run, part: Part, positions: Sequence[int]) -> list[str]:
        """The objects from which these positions are read."""
        if part.form.of:
            return [key for p in positions for key, _, _ in self.context.sources(run.job, p)]
        return [run.names[p] for p in positions]


class DirectLoad(Load):
    """Gets KV into the blocks themselves, and trailers into a slot."""

    touches_blocks = True

    def __init__(
        self, context: RankContext, breaker: Breaker, staging: StagingArea, flush: Callable[[], None] = no_flush
    ) -> None:
        super().__init__(context, breaker, staging)
        self._flush = flush

    def _move(self, run: Run) -> None:
        self._await_blocks(run)
        super()._move(run)

    def _move_batch(self, run: Run, part: Part, batch: Sequence[int], slot: Slot) -> None:
        blocks, layout = [run.job.block_ids[p] for p in batch], part.layout
        slot.rows.zero_()  # the trailer of an earlier load must not pass for this load
        if not part.form.of:
            arrived = self._get(run, part, batch, slot)
        elif isinstance(layout, HeadsByLayer):
            arrived = self._get_heads(
                run, part, batch, slot, lambda row, piece, n: layout.ranges(blocks[row], piece, n)
            )
        else:
            raise TypeError(f"job {run.job.job_id} names shards, and {layout.describe()} has no known place for heads")
        moving, run.moving = run.moving, True  # if the flush raises, writes may still reach the blocks
        self._flush()
        run.moving = moving
        run.outcome.prove(self._verified(run, part, batch, arrived, slot))


class StagedLoad(Load):
    """Gets into a slot, checks the slot, then copies into the blocks. Several lanes may use one object."""

    touches_blocks = False

    def _move_batch(self, run: Run, part: Part, batch: Sequence[int], slot: Slot) -> None:
        if not (batch := batch[self._load_shared(run, part, batch, slot) :]):
            return
        slot = slot.part(0, len(batch))
        if part.form.of:
            arrived = self._get_heads(run, part, batch, slot, partial(self._place, part, slot))
        else:
            arrived = self._get(run, part, batch, slot)
        if verified := self._verified(run, part, batch, arrived, slot):
            self._fill(run, part, batch, verified, slot)

    def _place(self, part: Part, slot: Slot, row: int, piece: Piece, width: int) -> list[tuple[int, int, int]]:
        if isinstance(part.layout, HeadsByLayer):
            return part.layout.staged_ranges(slot.pointer(row)[0], piece, width)
        size = part.layout.object_bytes // self.context.heads.per_shard
        return [(slot.pointer(row)[0] + piece.at * size, piece.heads * size, piece.skip * size)]

    def _load_shared(self, run: Run, part: Part, batch: Sequence[int], slot: Slot) -> int:
        """Load through shared memory until an object fails to prove itself. Returns how many objects were loaded.

        The proof is taken of the slot, which only this process can write. A mismatch is no fault of the store, which may have
        evicted the object meanwhile. The get that follows decides that.
        """
        shared, begin = self.context.shared, self.context.clock()
        if shared is None:
            return 0
        if not part.checksum.can_prove:
            shared.say_once(NO_PROOF)
            return 0
        with self.context.silence.call():
            located = shared.locate(self._keys(run, part, batch))
        if located is None:
            return 0
        objects, keys = slot.rows[:, : part.object_bytes].numpy(), self.context.block_keys(run.job, batch)
        sizes: list[int] = []

        def fetch(index: int, row: int) -> bool:
            if part.form.of:
                size = self._read_heads(located, run, part, batch[index], slot.part(row, 1))
            else:
                size = located.read(run.names[batch[index]], slot.pointer(row)[0], part.object_bytes)
            if not (unpack(objects[row], size) if part.is_compressed else size == part.object_bytes):
                return False
            if not part.checksum.proves(objects[row], keys[index]):
                shared.say_once(NO_PROOF)
                return False
            sizes.append(size)
            return True

        loaded = self._scatter(run, part, batch, slot.rows, fetch)
        if loaded:
            self.context.count_shared_get(sizes, self.context.clock() - begin)
        return loaded

    def _read_heads(self, located: Located, run: Run, part: Part, position: int, row: Slot) -> int:
        """The bytes that were copied into the row."""
        ranges = self._head_ranges(run, part, [position], row, partial(self._place, part, row))
        return sum(located.read(key, address, size, offset) for _, key, address, size, offset in ranges)

    def _fill(self, run: Run, part: Part, batch: Sequence[int], verified: Sequence[int], slot: Slot) -> None:
        self._scatter(run, part, verified, slot.some(_rows(batch, verified)))

    def _scatter(
        self, run: Run, part: Part, positions: Sequence[int], rows: torch.Tensor, fetch: Fetch | None = None
    ) -> int:
        """Copy from the rows into the blocks. The job is not given up meanwhile, so `fetch` must never wait for the store."""
        self._await_blocks(run)
        self.context.go_on(run.job, guarded=True)
        block_ids = [run.job.block_ids[p] for p in positions]
        written = part.layout.scatter(block_ids, rows[:, : part.layout.object_bytes], fetch)
        self.context.go_on(run.job)
        run.outcome.prove(positions[:written])
        return written


def _unpacked(part: Part, slot: Slot, codes: list[int]) -> list[int]:
    """Unpack what has arrived. The codes again, with the full size for each object that could be unpacked."""
    if not part.is_compressed:
        return codes
    rows = zip(slot.rows[:, : part.object_bytes].numpy(), codes, strict=True)
    return [part.object_bytes if unpack(row, code) else code for row, code in rows]


def _rows(batch: Sequence[int], positions: Sequence[int]) -> list[int]:
    wanted = set(positions)
    return [row for row, position in enumerate(batch) if position in wanted]


def _arrived(run: Run, batch: Sequence[int], failed: dict[int, int], whole: int) -> list[int]:
    """Note the codes of the positions that failed. Returns the other positions."""
    for position, code in failed.items():
        run.note(position, classify_get(code, whole), code)
    return [position for position in batch if position not in failed]
