"""On CUDA only: a store reads behind the kernels that fill its blocks, a load writes behind their last writer.

Needs torch with CUDA and Mooncake, not vLLM. `scripts/gpu-check.sh` runs this and the CUDA halves of the other tests.
"""

import pytest
import torch

from kvledger.keys import KeySpace
from kvledger.mooncake.embedded import running_embedded
from kvledger.protocol import Kind, Result
from tests.support.ranks import BLOCKS, Rank, job, same_block

pytestmark = pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device")

LONG_KERNEL_CYCLES = 1_000_000_000  # about half a second


@pytest.fixture(params=["staged", "direct"])
def ranks(request, tmp_path):
    """A rank whose caches hold random numbers, and a rank whose caches hold zeros."""
    facts = {"device": "cuda", "transfer_mode": request.param}
    with running_embedded(tmp_path / "store", 64 << 20) as store:
        made = [Rank(store, KeySpace(namespace="gpu"), seed=seed, **facts) for seed in (1, None)]
        yield made
        for rank in made:
            rank.side.close()


def move_all(rank: Rank, kind: Kind) -> None:
    blocks = list(range(BLOCKS))
    assert [r.result for r in rank.run(job(1, kind, blocks, blocks))] == [Result.DONE]


def test_store_waits_for_the_forward_that_fills_its_blocks(ranks):
    writer, reader = ranks
    torch.cuda._sleep(LONG_KERNEL_CYCLES)
    for i, cache in enumerate(writer.caches.values()):
        cache.copy_(torch.full_like(cache, i + 1.0))
    move_all(writer, Kind.STORE)
    move_all(reader, Kind.LOAD)
    assert all(same_block(reader, b, writer, b) for b in range(BLOCKS))


def test_load_is_not_overwritten_by_an_earlier_step(ranks):
    writer, reader = ranks
    move_all(writer, Kind.STORE)
    torch.cuda._sleep(LONG_KERNEL_CYCLES)
    for cache in reader.caches.values():
        cache.fill_(-1.0)  # a step still in flight writes the blocks' old owner's data
    move_all(reader, Kind.LOAD)
    torch.cuda.synchronize()
    assert all(same_block(reader, b, writer, b) for b in range(BLOCKS))
