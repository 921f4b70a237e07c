"""Loads. Every load takes the same steps, batch by batch:

1. Read the stored bytes from a source: `from_shared_memory.py`, `from_store.py` or `from_folder.py`.
2. Open them if they are sealed, and decompress them: `decode.py`.
3. Check them against their trailer, and copy them into KV blocks: `into_blocks.py`.
4. Tell the source which objects were wrong. The source counts and removes them, and vLLM computes their blocks.

A block counts as loaded only after its check.
"""

from collections.abc import Callable, Container, Mapping, Sequence

from kvledger.protocol import Breaker
from kvledger.secret import Secret
from kvledger.worker.memory.compression import Row
from kvledger.worker.memory.gpudirect import no_flush
from kvledger.worker.memory.head_layouts import HeadsByLayer
from kvledger.worker.memory.one_pass import OnePass
from kvledger.worker.memory.staging import Slot, StagingArea
from kvledger.worker.transfer import from_shared_memory
from kvledger.worker.transfer.base import JobRun, Transfer
from kvledger.worker.transfer.context import ObjectGroup, RankContext
from kvledger.worker.transfer.decode import decode, open_sealed
from kvledger.worker.transfer.from_folder import FolderSource
from kvledger.worker.transfer.from_store import StoreSource
from kvledger.worker.transfer.into_blocks import BlockWriter, await_blocks, check_rows
from kvledger.worker.transfer.load_batch import Batch, Sizes
from kvledger.worker.transfer.upgrade import store_again


class StagedLoad(Transfer):
    """Loads from the store's memory: first what shared memory has, then the rest by a get. Several threads may use one object."""

    touches_blocks = False

    def __init__(self, context: RankContext, breaker: Breaker, staging: StagingArea) -> None:
        super().__init__(context, breaker, staging)
        self._store = StoreSource(context, into_blocks=False)
        self._writer = BlockWriter(context)

    def _move(self, run: JobRun) -> None:
        for group in run.groups:
            if (loop := _loop_without_rows(group)) is not None:
                self._load_shared_without_rows(run, group, loop)
        super()._move(run)

    def _move_batch(self, run: JobRun, group: ObjectGroup, positions: Sequence[int], slot: Slot) -> None:
        batch = Batch(run, group, positions, slot)
        if _loop_without_rows(group) is None:
            self._load_shared(batch)
        if left := [position for position in positions if position in run.outcome.unproven]:
            self._load_by_get(batch.only(left))

    def _load_shared_without_rows(self, run: JobRun, group: ObjectGroup, loop: OnePass) -> None:
        """The fastest way: nothing needs decoding, so one pass reads, checks and writes the blocks."""
        source = from_shared_memory.locate(self.context, run, group, group.positions)
        if source is None:
            return
        found, objects = source.find(run, group, group.positions)
        right = self._writer.from_memory(run, group, loop, found, objects, settled=False)
        source.count(dict.fromkeys(found, group.object_bytes), right)
        run.outcome.prove(right)

    def _load_shared(self, batch: Batch) -> None:
        run, group = batch.run, batch.group
        source = from_shared_memory.locate(self.context, run, group, batch.positions)
        if source is None:
            return
        loop = _loop_for_shared_memory(group)
        if loop is not None and loop.reaches(batch.slot):
            found, objects = source.find(run, group, batch.positions)
            whole = dict.fromkeys(found, group.object_bytes)
            right = self._writer.from_memory_through_rows(batch.only(found), loop, objects) if found else []
        elif group.secret is not None:
            sealed = source.in_place(batch)
            whole = {position: len(stored) for position, stored in sealed.items()}
            right = _sealed_into_blocks(self._writer, batch, group.secret, sealed)
        else:
            whole = decode(batch, source.read(batch))
            right = self._writer.from_rows(batch, list(whole), settled=False)
        source.count(whole, right)
        run.outcome.prove(right)

    def _load_by_get(self, batch: Batch) -> None:
        arrived = self._store.read(batch)
        right = _rows_into_blocks(self._writer, batch, arrived)
        self._store.reject(batch, _others(arrived, set(right)))
        batch.run.outcome.prove(store_again(self, batch, right, arrived))


class FolderLoad(Transfer):
    """Loads from files, and never calls the store. `LoadQueue` hands a position without a file to `StagedLoad`."""

    touches_blocks = False

    def __init__(self, context: RankContext, breaker: Breaker, staging: StagingArea, source: FolderSource) -> None:
        super().__init__(context, breaker, staging)
        self._folder = source
        self._writer = BlockWriter(context)

    def _move_batch(self, run: JobRun, group: ObjectGroup, positions: Sequence[int], slot: Slot) -> None:
        batch = Batch(run, group, positions, slot)
        arrived = self._folder.read(batch)
        right = _rows_into_blocks(self._writer, batch, arrived)
        self._folder.reject(batch, _others(arrived, set(right)))
        run.outcome.prove(right)


class DirectLoad(Transfer):
    """The store writes KV into the blocks themselves, and the trailers into a slot. So the rank only checks."""

    touches_blocks = True

    def __init__(
        self, context: RankContext, breaker: Breaker, staging: StagingArea, flush: Callable[[], None] = no_flush
    ) -> None:
        super().__init__(context, breaker, staging)
        self._store = StoreSource(context, into_blocks=True)
        self._flush = flush

    def _move(self, run: JobRun) -> None:
        await_blocks(self.context, run)
        super()._move(run)

    def _move_batch(self, run: JobRun, group: ObjectGroup, positions: Sequence[int], slot: Slot) -> None:
        batch = Batch(run, group, positions, slot)
        slot.rows.zero_()  # the trailer of an earlier load must not pass for this load
        arrived = self._store.read(batch)
        moving, run.moving = run.moving, True  # if the flush raises, writes may still reach the blocks
        self._flush()
        run.moving = moving
        whole = decode(batch, arrived)
        right = check_rows(self.context, batch, list(whole), settled=True)
        self._store.reject(batch, _others(arrived, set(right)))
        run.outcome.prove(store_again(self, batch, right, arrived))


def _rows_into_blocks(writer: BlockWriter, batch: Batch, arrived: Sizes) -> list[int]:
    """Steps 2 and 3 for objects that have arrived in their staging rows. Returns the positions whose blocks are right."""
    if batch.group.secret is not None:
        return _sealed_into_blocks(writer, batch, batch.group.secret, batch.stored_bytes(arrived))
    return writer.from_rows(batch, list(decode(batch, arrived)), settled=True)


def _sealed_into_blocks(writer: BlockWriter, batch: Batch, secret: Secret, sealed: Mapping[int, Row]) -> list[int]:
    """The same for sealed objects, wherever they lie. No byte reaches a block before its object has proved authentic."""
    right = []
    for opened in open_sealed(batch, secret, sealed, writer.context.private_slot()):
        right += writer.from_rows(opened, opened.positions, settled=True)
    return right


def _loop_for_shared_memory(group: ObjectGroup) -> OnePass | None:
    """The copy loop, unless the objects must be opened, decompressed or sorted first."""
    is_scattered = group.form.of and isinstance(group.layout, HeadsByLayer)
    return None if group.secret is not None or group.is_compressed or is_scattered else group.one_pass


def _loop_without_rows(group: ObjectGroup) -> OnePass | None:
    """The copy loop, if it can copy from shared memory straight into the blocks."""
    loop = _loop_for_shared_memory(group)
    return loop if loop is not None and loop.reaches_blocks else None


def _others(arrived: Sizes, right: Container[int]) -> list[int]:
    return [position for position in arrived if position not in right]
