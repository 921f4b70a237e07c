"""The streams of a rank's copies, and the sample of a block on a device."""

import pytest
import torch

from kvledger.protocol import StepPlan
from kvledger.worker.memory import streams
from kvledger.worker.memory.gpudirect import DriverError
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.transfer.threads.base import MOST_LOAD_THREADS
from tests.real.gpu import scenarios

POOL = 32


@pytest.fixture
def used(monkeypatch):
    """The streams on which blocks have been copied."""
    found, synchronize = [], CacheLayout._synchronize

    def noted(layout):
        found.append(torch.cuda.current_stream(layout.device))
        synchronize(layout)

    monkeypatch.setattr(CacheLayout, "_synchronize", noted)
    return found


def take_whole_pool(priority):
    pool = [torch.cuda.Stream(priority=priority) for _ in range(POOL)]
    assert torch.cuda.Stream(priority=priority) == pool[0], "PyTorch's pool wraps around"
    return pool


def test_no_copy_runs_on_a_stream_that_pytorch_can_give_to_vllm(make_rank, used):
    """Some of vLLM's models also take streams of high priority."""
    compute, of_vllm = torch.cuda.current_stream(), take_whole_pool(0) + take_whole_pool(-1)
    assert compute in of_vllm
    rank = make_rank(device="cuda", load_threads=MOST_LOAD_THREADS)
    scenarios.self_test(rank)
    scenarios.jobs_between_forwards(rank)
    assert used
    assert not [stream for stream in used if stream in [*of_vllm, torch.cuda.default_stream()]]
    assert torch.cuda.current_stream() == compute


def test_without_nvidias_driver_copies_still_avoid_the_pool_of_the_compute_stream(make_rank, used, monkeypatch):
    def no_driver(_index):
        raise DriverError("dlopen", None)

    monkeypatch.setattr(streams, "Gpu", no_driver)
    of_vllm = take_whole_pool(0)
    scenarios.jobs_between_forwards(make_rank(device="cuda"))
    assert used
    assert not [stream for stream in used if stream in of_vllm]


def test_a_sample_has_what_the_forward_has_written(make_rank):
    rank = make_rank(device="cuda")
    rank.side.bind(StepPlan(namespace=rank.keys.namespace, samples=((0, 3),)))
    for cache in rank.caches.values():
        cache[3].fill_(7)
    rank.side.submit_saves(forward_failed=False)
    (sample,) = rank.side.collect().samples
    assert [set(layer.values.tolist()) for layer in sample.layers] == [{7}] * len(rank.caches)
