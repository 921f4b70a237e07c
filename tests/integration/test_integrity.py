"""With `integrity: crc32c` an object that changed in the store or on the way is a failed load, and is not read again."""

import pytest
import torch

from kvledger.protocol import Kind, Result
from tests.support.ranks import OBJECT_BYTES, Rank, job, same_block

TRAILER_BYTES = 16


def change(rank: Rank, name: int, at: int) -> None:
    """One bit of the stored object is another."""
    key = rank.keys.object_key(shard=0, name=name.to_bytes(4, "big"), epoch="")
    client = rank.client._inner
    buffer = torch.zeros(OBJECT_BYTES + TRAILER_BYTES, dtype=torch.uint8)
    client.register(buffer.data_ptr(), buffer.nbytes)
    place = ([[buffer.data_ptr()]], [[buffer.nbytes]])
    assert client.get([key], *place) == [buffer.nbytes]
    buffer[at] ^= 1
    assert client.remove([key]) == [0]
    assert client.put([key], *place) == [0]
    client.unregister(buffer.data_ptr())


@pytest.fixture
def checked(make_rank):
    """Makes ranks with checksums."""
    return lambda **facts: make_rank(integrity="crc32c", **facts)


@pytest.mark.parametrize("at", [0, OBJECT_BYTES // 2, OBJECT_BYTES - 1, OBJECT_BYTES], ids=lambda at: f"byte {at}")
def test_a_changed_object_is_a_failed_load_and_is_gone_afterwards(checked, at):
    source, target = checked(seed=1), checked()
    source.run(job(1, Kind.STORE, [0, 1, 2], [0, 1, 2]))
    change(source, 1, at)

    reports = target.run(job(1, Kind.LOAD, [5, 6, 7], [0, 1, 2]))

    assert [(r.result, r.bad) for r in reports] == [(Result.FAILED, (1,))]
    assert target.side.snapshot().faults == {"get wrong checksum": 1}
    assert same_block(target, 5, source, 0)
    assert same_block(target, 7, source, 2)
    assert not any(cache[6].any() for cache in target.caches.values())
    assert source.run(job(2, Kind.STORE, [1], [1]))[0].result is Result.DONE  # the store holds nothing under the name
    assert target.run(job(2, Kind.LOAD, [6], [1]))[0].result is Result.DONE
    assert same_block(target, 6, source, 1)


def test_an_object_that_cannot_be_removed_is_counted_and_fails_all_the_same(checked):
    source, target = checked(seed=1), checked()
    source.run(job(1, Kind.STORE, [0], [0]))
    change(source, 0, 3)
    target.client.remove = lambda keys: [-900] * len(keys)
    assert [r.result for r in target.run(job(1, Kind.LOAD, [5], [0]))] == [Result.FAILED]
    assert target.side.snapshot().faults == {"get wrong checksum": 1, "remove RPC_FAIL": 1}
