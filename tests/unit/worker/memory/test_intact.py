"""A plain object is checked without its model."""

import random

import numpy as np
import pytest

from kvledger.worker.memory.checksum import KeyedChecksum
from kvledger.worker.memory.intact import IntactCheck
from tests.support.zstd import compress

PARTS, PLANES = 2, 3


def stored(number: int, planes: int):
    """The second of two shards, with KV that shrinks."""
    row = np.array(random.Random(0).choices(range(4), k=PARTS * PLANES * 512) + [0] * 16 * PARTS, np.uint8)
    checksum = KeyedChecksum(range(PARTS, 2 * PARTS)).of_scattered_heads(
        lambda kv: kv.reshape(planes, PARTS, -1).swapaxes(0, 1).reshape(PARTS, -1)
    )
    checksum.sign(row, f"kvl{number}@ns@r0of1@g0@00")
    size = compress(row) if number == 3 else len(row)
    assert (size < len(row)) == (number == 3)
    return row[:size]


@pytest.mark.parametrize("planes", [1, PLANES])
@pytest.mark.parametrize("number", [2, 3])
def test_only_the_right_bytes_under_the_right_key_are_intact(number, planes):
    is_intact, row, key = IntactCheck(), stored(number, planes), f"kvl{number}@ns@r1of2@g0@00"
    assert is_intact(key, row)
    assert not is_intact(key.replace("@00", "@01"), row)
    assert not is_intact(key.replace("r1", "r0"), row)
    assert not is_intact(key, row[:-2])
    row[7] ^= 1
    assert not is_intact(key, row)
