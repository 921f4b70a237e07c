"""Reads a rank's objects from any tier into staging rows. No byte moves after a read, so no row needs a quarantine."""

from kvledger.tiers.interface import Answer, Rows
from kvledger.watched_tier import KEYS_PER_READ, WatchedTier
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.head_ranges import ranges_into_row, source_bytes
from kvledger.worker.transfer.objects import Named, ObjectGroup, RankObjects

WRONG_SIZE = 0
"""Stands for the size of an object whose heads lie in an object of the wrong size. No object has this size."""


def read_tier(
    objects: RankObjects, tier: WatchedTier, blocks: Named, group: ObjectGroup, keys: dict[int, str], slot: Slot
) -> list[Answer]:
    """`keys` has a position and its key for each row. The bytes are not checked."""
    memory = memoryview(slot.rows.numpy()).cast("B")
    if not group.form.of:
        return tier.read(list(keys.values()), Rows(memory, slot.pitch, group.most_stored_bytes))
    # This rank's heads lie in the objects of another tensor parallel size. Those objects are read whole, a few at a time.
    size = source_bytes(objects, group, objects.heads.total // group.form.of)
    count = max(1, min(KEYS_PER_READ, len(memory) // size))
    blocks_ranges = [ranges_into_row(objects, blocks, group, p, row * slot.pitch) for row, p in enumerate(keys)]
    answers: list[Answer] = []
    for first in range(0, len(keys), count):
        some = blocks_ranges[first : first + count]
        sources = list(dict.fromkeys(one.key for ranges in some for one in ranges))
        rows = Rows.new(len(sources), size)
        sizes = dict(zip(sources, tier.read(sources, rows), strict=True))
        whole = {key: rows.row(number) for number, key in enumerate(sources)}
        for ranges in some:
            answer: Answer = group.object_bytes
            for key, target, length, offset, _ in ranges:
                memory[target : target + length] = whole[key][offset : offset + length]
                if sizes[key] != size:
                    answer = WRONG_SIZE if isinstance(sizes[key], int) else sizes[key]
            answers.append(answer)
    return answers
