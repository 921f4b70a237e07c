"""The three kinds of loads: staged from the store's memory, staged from a lower tier, and direct.

Each takes the same steps, batch by batch:

1. Read the stored bytes from a tier. They arrive decrypted, and only if they are authentic (`cipher.py`).
2. See whether they are whole or packed objects: `codec.py`.
3. Unpack them, check them against their trailer, and copy them into KV blocks: `into_blocks.py`.
4. Tell the tier which objects were wrong. The tier counts and removes them, and vLLM computes their blocks.

A block counts as loaded only after its check.
"""

import threading
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from kvledger.keys import COMPRESSED
from kvledger.protocol import Result
from kvledger.tiers.interface import Answer
from kvledger.watched_tier import WatchedTier
from kvledger.worker.memory.gpudirect import no_flush
from kvledger.worker.memory.head_layouts import HeadsByLayer
from kvledger.worker.memory.one_pass import OnePass
from kvledger.worker.memory.staging import Slot, StagingArea
from kvledger.worker.transfer.base import Transfer
from kvledger.worker.transfer.batch import Batch, JobRun, Sizes
from kvledger.worker.transfer.codec import check_rows, decode
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.keeper.prefetcher import Prefetcher
from kvledger.worker.transfer.load.into_blocks import BlockWriter, await_blocks
from kvledger.worker.transfer.objects import ObjectGroup
from kvledger.worker.transfer.store.shared import SharedSource
from kvledger.worker.transfer.tier_reads import read_tier

LONG_COPIES = 4
"""So many threads copy large batches out of shared memory for a GPU. They outrun PCIe, and more would need smaller batches."""
TURN_WAIT_S = 0.2
"""A thread that has waited so long for its turn goes on with small batches."""
MOST_ROWS = 512
"""The most rows of a large batch. Python holds its interpreter lock while it prepares a batch."""


class StagedLoad(Transfer):
    """The default load from the store's memory: the rank reads each object, and copies it into its KV block itself.

    It first reads what shared memory has, and then the rest through the store client. Several threads may share one
    instance.
    """

    touches_blocks = False

    def __init__(self, context: RankContext, staging: StagingArea, batch_objects: int) -> None:
        super().__init__(context, staging)
        self.batch_objects = batch_objects
        self._writer = BlockWriter(context)
        self.long_batch = max(1, min(MOST_ROWS, len(staging) // (LONG_COPIES + 1)))  # short hits get the last share
        self._long_copies = threading.Semaphore(LONG_COPIES)

    def _move(self, run: JobRun) -> None:
        is_encrypted = self.context.objects.memory_is_encrypted
        if is_encrypted:
            run.groups = [group.without_sums() for group in run.groups]
        for group in run.groups:
            source = self.context.shared.locate(run, group, group.positions)
            if source is None:
                continue
            if (loop := _loop_for_shared_memory(group, is_encrypted=is_encrypted)) is not None:
                self._load_shared_by_loop(source, run, group, loop)
            elif is_encrypted and group.layout.via_buffer:
                self._load_shared_in_long_batches(source, run, group)
            else:
                self._in_batches(run, group, partial(self._load_shared, source, run, group))
        super()._move(run)

    def _move_batch(self, run: JobRun, group: ObjectGroup, positions: Sequence[int], slot: Slot) -> None:
        batch = Batch(run, group, positions, slot)
        wrong = _into_blocks(self._writer, batch, self.context.store.read(batch))
        self.context.store.reject(batch, wrong)

    def _load_shared_by_loop(self, source: SharedSource, run: JobRun, group: ObjectGroup, loop: OnePass) -> None:
        """The fastest way: one pass reads, unpacks, checks and writes. Encrypted objects are decrypted just before."""
        find, settled = partial(source.find, run, group, loop), self.context.objects.memory_is_encrypted
        right: list[int] = []
        if loop.reaches_blocks:
            for found, objects in find(group.positions):
                right += self._writer.from_memory(run, group, loop, found, objects, settled=settled)
        else:
            with self._turn(len(group.positions)) as rows, self._slot(run, rows, may_hang=False) as slot:
                right = self._writer.from_memory_through_rows(run, group, loop, find, slot, settled=settled)
        source.count(len(source.sizes), right)
        run.outcome.prove(right)

    def _load_shared_in_long_batches(self, source: SharedSource, run: JobRun, group: ObjectGroup) -> None:
        """Beside a GPU, decryption gets as many rows as the loop, because each batch costs much interpreter time."""
        with self._turn(len(group.positions)) as rows, self._slot(run, rows, may_hang=False) as slot:
            for first in range(0, len(group.positions), len(slot.rows)):
                positions = group.positions[first : first + len(slot.rows)]
                self._load_shared(source, run, group, positions, slot.subslot(0, len(positions)))

    @contextmanager
    def _turn(self, objects: int) -> Iterator[int]:
        """How many rows this thread may take for so many objects."""
        if min(objects, self.long_batch) > self.batch_objects and self._long_copies.acquire(timeout=TURN_WAIT_S):
            try:
                yield min(objects, self.long_batch)
            finally:
                self._long_copies.release()
        else:
            yield min(objects, self.batch_objects)

    def _load_shared(
        self, source: SharedSource, run: JobRun, group: ObjectGroup, positions: Sequence[int], slot: Slot
    ) -> None:
        batch = Batch(run, group, positions, slot)
        whole = decode(batch, source.read(batch))
        right = self._writer.from_rows(batch, whole, settled=self.context.objects.memory_is_encrypted)
        source.count(len(whole), right)
        run.outcome.prove(right)


class TierLoad(Transfer):
    """The load from one lower tier, such as the disk tier, by way of staging memory.

    It never calls the store. `LoadQueue` hands what the tier lacks to `StagedLoad`.
    """

    touches_blocks = False

    def __init__(self, context: RankContext, staging: StagingArea, tier: WatchedTier, prefetcher: Prefetcher) -> None:
        super().__init__(context, staging)
        self._tier = tier
        self._prefetcher = prefetcher
        self._writer = BlockWriter(context)

    def _move_batch(self, run: JobRun, group: ObjectGroup, positions: Sequence[int], slot: Slot) -> None:
        objects = self.context.objects
        positions = self._not_prefetched(run, positions)
        if not positions:
            return
        slot = slot.subslot(0, len(positions))
        answers = self._read(run, replace(group, positions=positions), slot)
        arrived = {}
        for position, answer in zip(positions, answers, strict=True):
            if isinstance(answer, int):
                arrived[position] = answer
            elif isinstance(answer, FileNotFoundError):
                run.absent.add(position)
            else:
                run.outcome.worsen(Result.FAILED)
        if wrong := _into_blocks(self._writer, Batch(run, group, positions, slot), arrived):
            run.outcome.worsen(Result.FAILED)
            self.context.store.damaged_loads.append(run.job.job_id)
            self._tier.reject(objects.stored_keys(run.job, run.keys, group, wrong), len(wrong))

    def _not_prefetched(self, run: JobRun, positions: Sequence[int]) -> list[int]:
        """The positions that must still be read. This waits for a prefetch that was already reading some of them."""
        self._prefetcher.await_copies([run.job.hashes[position] for position in positions])
        arrived = self._prefetcher.arrived(run.job, positions)
        run.absent |= arrived
        run.prefetched |= arrived
        return [position for position in positions if position not in arrived]

    def _read(self, run: JobRun, group: ObjectGroup, slot: Slot) -> list[Answer]:
        keys = {position: run.keys[position] for position in group.positions}
        read = partial(read_tier, self.context.objects, self._tier, run.job, group, keys, slot)
        if group.form.of or run.job.copy_up.isdisjoint(keys):
            return read()
        return self._prefetcher.share_read(run.job, group, slot, read)


class DirectLoad(Transfer):
    """The load of `transfer_mode: direct`: Mooncake writes the KV straight into the blocks, and the trailers into a slot.

    The rank copies nothing, and only checks the trailers.
    """

    touches_blocks = True

    def __init__(self, context: RankContext, staging: StagingArea, flush: Callable[[], None] = no_flush) -> None:
        super().__init__(context, staging)
        self._store = replace(context.store, into_blocks=True)
        self._flush = flush

    def _move(self, run: JobRun) -> None:
        await_blocks(self.context, run)
        super()._move(run)

    def _move_batch(self, run: JobRun, group: ObjectGroup, positions: Sequence[int], slot: Slot) -> None:
        batch = Batch(run, group, positions, slot)
        slot.rows.zero_()  # the trailer of an earlier load must not pass for this load
        arrived = self._store.read(batch)
        slot.motion.begin()  # if the flush raises, writes may still reach the blocks
        self._flush()
        slot.motion.end()
        whole = decode(batch, arrived)
        right = check_rows(self.context.objects, batch, whole, settled=True)
        self._store.reject(batch, _others(arrived, set(right)))
        run.outcome.prove(right)


def _into_blocks(writer: BlockWriter, batch: Batch, arrived: Sizes) -> list[int]:
    """Steps 2 and 3, for objects in staging rows. Returns the positions of the wrong objects."""
    right = writer.from_rows(batch, decode(batch, arrived), settled=True)
    batch.run.outcome.prove(right)
    return _others(arrived, set(right))


def _loop_for_shared_memory(group: ObjectGroup, *, is_encrypted: bool) -> OnePass | None:
    """The copy loop, unless the objects must go through staging rows, or are best decrypted right into them."""
    if group.form.of:
        needs_rows = is_encrypted or group.may_be_packed or isinstance(group.layout, HeadsByLayer)
    else:
        needs_rows = group.form.object_format == COMPRESSED or (is_encrypted and group.packer is None)
    return None if needs_rows else group.one_pass


def _others(arrived: Sizes, right: Container[int]) -> list[int]:
    return [position for position in arrived if position not in right]
