"""A GPU's kernels give the digests that the unit tests check on a CPU."""

import pytest
import torch

from kvledger.identity.tensor_digest import PIECE_BYTES, digests_of


@pytest.fixture
def data():
    if not torch.cuda.Stream.__module__.startswith("torch"):
        pytest.skip("the simulated device has no CUDA kernels")
    return torch.randint(256, (16 * PIECE_BYTES,), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))


def views(data):
    matrix = data.view(torch.bfloat16).view(-1, 4096)
    return [matrix, matrix.T, matrix[:, 1:], matrix[3, 5], data[1:], data[:0], data.view(torch.float8_e4m3fn)[::3]]


def test_the_gpu_computes_what_the_cpu_computes(data):
    digests, _ = digests_of(views(data.cuda()))
    assert digests == digests_of(views(data), as_on_device=True)[0]


def test_the_gpu_needs_little_free_memory(data):
    tensors = views(data.cuda())
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    digests_of(tensors)
    assert torch.cuda.max_memory_allocated() - before < 64 << 20
