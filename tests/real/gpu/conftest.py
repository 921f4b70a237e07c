"""Tests that need a CUDA device, real or simulated. `./dev test --cuda` runs them."""

import pytest
import torch

from tests.integration.conftest import keys, make_rank, store

__all__ = ["keys", "make_rank", "store"]


@pytest.fixture(autouse=True)
def compute_stream():
    """As in vLLM, the forward runs neither on device 0 nor on the default stream."""
    if not torch.cuda.is_available():
        pytest.skip("no CUDA device; ./dev test --cuda simulates one")
    device, before = torch.device("cuda", torch.cuda.device_count() - 1), torch.cuda.current_stream()
    torch.cuda.set_stream(torch.cuda.Stream(device))
    yield
    torch.cuda.synchronize()
    torch.cuda.set_stream(torch.cuda.default_stream(device))
    torch.cuda.set_stream(before)


@pytest.fixture
def simulated():
    """The simulated device, for a test that looks into it."""
    if torch.cuda.Stream.__module__.startswith("torch"):
        pytest.skip("only on the simulated device: CUDA_VISIBLE_DEVICES= ./dev test --cuda")
    from tests.support.cuda import device

    return device
