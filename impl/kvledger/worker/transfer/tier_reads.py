"""Reads a rank's objects from any tier into staging rows. No byte moves after a read, so no row needs a quarantine."""

from kvledger.tiers.interface import Answer, Rows
from kvledger.watched_tier import KEYS_PER_READ, WatchedTier
from kvledger.worker.memory.staging import Slot
from kvledger.worker.transfer.head_ranges import Fetched, collect_heads, source_bytes
from kvledger.worker.transfer.objects import Named, ObjectGroup, RankObjects

WRONG_SIZE = 0
"""Stands for the size of an object whose heads lie in an object that is malformed. No object has this size."""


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
    targets = list(zip(keys, slot.addresses, strict=False))
    answers: list[Answer] = []
    for first in range(0, len(keys), count):
        some = {target: objects.keys_at(blocks, target[0]) for target in targets[first : first + count]}
        sources = list(dict.fromkeys(key for its_keys in some.values() for key in its_keys))
        rows = Rows.new(len(sources), size)
        read = dict(zip(sources, tier.read(sources, rows), strict=True))
        fetched = Fetched(
            {key: (rows.address(n), one) for n, (key, one) in enumerate(read.items()) if isinstance(one, int)}
        )
        for (position, row), its_keys in some.items():
            if errors := [read[key] for key in its_keys if key not in fetched.places]:
                answers.append(errors[0])
            else:
                is_whole = collect_heads(objects, blocks, group, position, fetched, row)
                answers.append(group.object_bytes if is_whole else WRONG_SIZE)
    return answers
