"""Copies objects between the store's memory and a tier. No KV block takes part.

Each object is checked on its way, so a damaged object never reaches the other tier. Model: `DiskTier`.
"""

import time
from collections.abc import Sequence

from kvledger.mooncake.codes import Code, is_no_space
from kvledger.protocol import Job
from kvledger.tiers.interface import Answer
from kvledger.watched_tier import WatchedTier
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.batch import Staged
from kvledger.worker.transfer.codec import is_right
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.objects import Named, ObjectGroup, RankObjects, UsedBlocks
from kvledger.worker.transfer.outcome import says_store_down
from kvledger.worker.transfer.store.calls import StoreCallError
from kvledger.worker.transfer.tier_reads import read_tier

PAUSES_S = (0.0, 0.01, 0.03, 0.1)
"""Before each try of a put. A full store makes room within milliseconds after it has refused an object."""
KEYS_PER_QUESTION = 512


def ask_memory(context: RankContext, blocks: Named, positions: Sequence[int], *, has: bool) -> list[int]:
    """The positions whose objects the store's memory has, or lacks. None of them while the store is away."""
    objects = context.objects
    found: list[int] = []
    for first in range(0, len(positions), KEYS_PER_QUESTION):
        if context.store_health.is_away:
            break
        some = positions[first : first + KEYS_PER_QUESTION]
        keys = [(position, key) for position in some for key in objects.keys_at(blocks, position)]
        answers = context.store.has([key for _, key in keys])
        others = {position for (position, _), answer in zip(keys, answers, strict=True) if answer != int(has)}
        found += [position for position in some if position not in others]
    return found


def read_checked(
    objects: RankObjects, tier: WatchedTier, blocks: Named, group: ObjectGroup, slot: Slot
) -> list[Staged]:
    """The group's objects that have arrived and are right. The tier loses the wrong objects."""
    keys = {position: objects.object_key(blocks, position) for position in group.positions}
    answers = read_tier(objects, tier, blocks, group, keys, slot)
    right, wrong = _sort(group, slot, keys, objects.block_keys(blocks, list(keys)), answers, settled=True)
    tier.reject(objects.stored_keys(blocks, keys, group, wrong), len(wrong))
    return right


def copy_up(context: RankContext, tier: WatchedTier, blocks: Named, group: ObjectGroup, slot: Slot) -> None:
    _put(context, blocks, read_checked(context.objects, tier, blocks, group, slot), slot)


def put_right(context: RankContext, load: Job, group: ObjectGroup, slot: Slot, answers: Sequence[Answer]) -> None:
    """The slot has a copy of what the load has read. That load removes the wrong objects."""
    objects = context.objects
    keys = {position: objects.object_key(load, position) for position in group.positions}
    right, _ = _sort(group, slot, keys, objects.block_keys(load, list(keys)), answers, settled=True)
    _put(context, UsedBlocks(load.hashes, load.epoch, load.forms, home=load.hashes[0]), right, slot)


def _put(context: RankContext, blocks: Named, staged: Sequence[Staged], slot: Slot) -> None:
    for pause_s in PAUSES_S:
        if not staged or slot.motion.goes_on:
            return
        time.sleep(pause_s)
        codes = context.store.write(staged, owners=context.store.calls.owners_for(blocks))
        staged = [one for one, code in zip(staged, codes, strict=True) if is_no_space(code)]


def copy_down(context: RankContext, tier: WatchedTier, blocks: Named, group: ObjectGroup, slot: Slot) -> None:
    """A get reads what shared memory has not given. Shared memory may change during a read, unless the cipher proves otherwise."""
    objects = context.objects
    keys = {position: objects.object_key(blocks, position) for position in group.positions}
    for source, settled in ((context.shared, objects.memory_is_encrypted), (context.store, True)):
        codes = source.read_keys(list(keys.values()), group, slot)
        right, wrong = _sort(group, slot, keys, objects.block_keys(blocks, list(keys)), codes, settled)
        if source is context.store:
            context.store.reject_keys([keys[position] for position in wrong], len(wrong))
        tier.write([one.stored for one in right], durable=not group.checksum.can_prove)
        if any(map(says_store_down, codes)):
            raise StoreCallError
        done = {one.key for one in right}
        keys = {position: key for position, key in keys.items() if key not in done}
        if not keys:
            return


def _sort(
    group: ObjectGroup, slot: Slot, keys: dict[int, str], block_keys: list[str], sizes: Sequence[Answer], settled: bool
) -> tuple[list[Staged], list[int]]:
    """Of what has arrived in the slot's first rows: the right objects, and the positions of the wrong objects."""
    right: list[Staged] = []
    wrong: list[int] = []
    for row, (position, size) in enumerate(zip(keys, sizes, strict=True)):
        if isinstance(size, int) and size >= 0:
            one = Staged(keys[position], slot, row, size)
            if is_right(group, one, block_keys[row], settled=settled):
                right.append(one)
            else:
                wrong.append(position)
        elif size == Code.CHECKSUM_MISMATCH:
            wrong.append(position)
    return right, wrong
