"""The search for NaN in hidden states that are on a device."""

import importlib.util
import sys
from types import SimpleNamespace

import pytest
import torch

if not importlib.util.find_spec("vllm"):  # a pack has no vLLM, and the search uses neither of these classes
    sys.modules["vllm.v1.outputs"] = SimpleNamespace(AsyncModelRunnerOutput=object, ModelRunnerOutput=object)

from kvledger.vllm_glue.nan_outputs import Batch, NanSearch

pytestmark = pytest.mark.covers("impl/kvledger/vllm_glue/nan_outputs.py")

NAMES, STARTS = ["healthy", "faulty"], [0, 3, 6]


def forward():
    """Queues work that writes NaN into one token and into the padding."""
    states = torch.zeros(8, 64, dtype=torch.bfloat16, device="cuda")
    torch.cuda._sleep(10**8)
    states[4, 7:8].fill_(torch.nan)
    states[7].fill_(torch.nan)
    return states


@pytest.mark.parametrize("has_copy_stream", [False, True])
@pytest.mark.parametrize("starts_on_device", [False, True])
def test_the_step_does_not_wait_and_the_result_is_that_of_the_forward(has_copy_stream, starts_on_device):
    compute_stream, copy_stream = torch.cuda.current_stream(), torch.cuda.Stream() if has_copy_stream else None
    starts = torch.tensor(STARTS).to("cuda") if starts_on_device else STARTS
    for _ in range(2):  # a real device waits when it first allocates page-locked memory, or loads a kernel
        torch.cuda.synchronize()
        states = forward()
        search = NanSearch(Batch(states, 6, NAMES, starts), copy_stream)
        has_waited = compute_stream.query()
        states.zero_()  # as the next replay of a CUDA graph
        assert search.result() == {"faulty": 1}
        del search
    assert not has_waited
    assert torch.cuda.current_stream() == compute_stream


@pytest.mark.usefixtures("simulated")
def test_the_compute_stream_gets_one_kernel_and_no_copy():
    states, compute_stream = forward(), torch.cuda.current_stream()
    before = compute_stream.launched
    search = NanSearch(Batch(states, 6, NAMES, STARTS), torch.cuda.Stream())
    assert compute_stream.launched == before + 1
    assert search.result()
