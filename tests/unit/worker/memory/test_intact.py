"""A plain object is checked without its model."""

import random
from unittest import mock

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


@pytest.mark.parametrize("number", [2, 3])
def test_an_object_like_the_last_one_needs_no_search(number):
    is_intact, row, key = IntactCheck(), stored(number, PLANES), f"kvl{number}@ns@r1of2@g0@00"
    assert is_intact(key, row)
    with mock.patch.object(KeyedChecksum, "proves", autospec=True, side_effect=KeyedChecksum.proves) as proves:
        assert is_intact(key, row)
    assert proves.call_count == 2, "once for the tags, and once for the sums"


def test_the_last_object_does_not_decide_about_one_with_other_parts():
    is_intact, single, key = IntactCheck(), np.ones(64 + 16, np.uint8), "kvl2@ns@r0@g0@00"
    KeyedChecksum(range(1)).sign(single, key)
    for _ in range(2):
        assert is_intact("kvl2@ns@r1of2@g0@00", stored(2, PLANES))
        assert is_intact(key, single)
