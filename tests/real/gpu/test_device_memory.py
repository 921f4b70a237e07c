"""How much memory a rank takes on its GPU, and what happens if the GPU has none. docs/internals/cuda.md has the calculation."""

import gc
import itertools
import logging
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from kvledger.identity import tensor_digest
from kvledger.identity.tensor_digest import PIECE_BYTES, digests_of
from kvledger.protocol import Result, StepPlan
from kvledger.worker.memory import layout, streams
from kvledger.worker.selftest import check_round_trip
from kvledger.worker.transfer.threads.base import MOST_LOAD_THREADS
from kvledger.worker.transfer.threads.readers import READERS
from tests.real.gpu import scenarios
from tests.support.limits import HANG_S
from tests.support.ranks import BLOCKS, OBJECT_BYTES

THREADS = 1 + MOST_LOAD_THREADS + 2 * READERS
"""The most threads that copy: for saves, for loads, and for the reads of two tiers."""
SMALL_BYTES = 1024
"""The block ids of a copy, and the allocator's rounding."""


def peak_of(simulated, work):
    gc.collect()
    before = simulated.most_bytes_in_use.value = simulated.bytes_in_use.value
    work()
    return simulated.most_bytes_in_use.value - before


@pytest.mark.parametrize(("budget_blocks", "copies"), [(100, 4), (2.5, 2), (0.5, 1)])
def test_all_threads_together_have_only_a_few_buffers(make_rank, simulated, monkeypatch, budget_blocks, copies):
    """The limits are scaled down, so that a block is larger than the usual buffer."""
    for module in ("memory.layout", "parts"):
        monkeypatch.setattr(f"kvledger.worker.{module}.DEVICE_BYTES", 1)
    monkeypatch.setattr(streams, "BUFFERS_BYTES", int(budget_blocks * OBJECT_BYTES))
    blocks = make_rank(device="cuda").threads.save.context.objects.largest
    cross, ready, inside = layout.cross_without_lock(), threading.Barrier(THREADS), threading.Barrier(copies)
    turns = itertools.count()

    def slow_cross(*arguments):
        """Holds a buffer's memory until as many copies run as may run."""
        buffer = torch.empty(OBJECT_BYTES, dtype=torch.uint8, device=blocks.device)
        if next(turns) < THREADS - THREADS % copies:
            inside.wait(HANG_S)
        del buffer
        cross(*arguments)

    def copy(_):
        torch.cuda.set_device(blocks.device)
        rows = torch.empty((2, OBJECT_BYTES), dtype=torch.uint8)
        ready.wait(HANG_S)
        blocks.gather([0, 1], rows)

    monkeypatch.setattr(layout, "cross_without_lock", lambda: slow_cross)
    with ThreadPoolExecutor(THREADS) as pool:
        peak = peak_of(simulated, lambda: list(pool.map(copy, range(THREADS))))
    assert copies * OBJECT_BYTES <= peak <= copies * (OBJECT_BYTES + 3 * SMALL_BYTES)


def test_a_copy_waits_for_a_stream_only_for_a_while():
    one = streams.CopyStreams(torch.cuda.current_stream().device, 1, timeout_s=0.01)
    with one.borrowed(), pytest.raises(TimeoutError, match="is it hung"), one.borrowed():
        pass
    with one.borrowed():
        pass


def test_the_digest_needs_six_pieces_and_its_keys(simulated):
    """The worst case is a tensor with gaps whose pieces are no whole words."""
    rows = torch.zeros((3, PIECE_BYTES), dtype=torch.uint8).cuda()
    assert peak_of(simulated, lambda: digests_of([rows[:, 1:], rows])) <= 50 << 20


def test_the_digests_memory_does_not_grow_with_the_weights(simulated, monkeypatch):
    monkeypatch.setattr(tensor_digest, "SUMS_ON_DEVICE", 4)
    weights = torch.arange(64 * 8, dtype=torch.int32).view(64, 8)
    few, many = list(weights[:16].cuda()), list(weights.cuda())
    assert peak_of(simulated, lambda: digests_of(many)) == peak_of(simulated, lambda: digests_of(few))
    assert digests_of(many)[0] == digests_of(list(weights), as_on_device=True)[0]


@pytest.mark.parametrize("allocations", [0, 1], ids=["the block ids", "the buffer"])
def test_a_full_gpu_costs_a_transfer_and_later_transfers_work(make_rank, simulated, allocations):
    rank = make_rank(device="cuda")
    assert scenarios.store(rank, 1) == [Result.DONE]
    for _ in range(2 * streams.MOST_STREAMS):  # a failure loses no stream, and trips no breaker
        with simulated.out_of_memory(after=allocations):
            assert scenarios.store(rank, 2) == [Result.FAILED]
        with simulated.out_of_memory(after=allocations):
            assert scenarios.load(rank, 1) == [Result.FAILED]
    assert set(rank.bad_blocks) == set(scenarios.TARGETS)
    assert all(rank.side.snapshot().lanes.values())
    scenarios.assert_stored(rank, 1)
    assert scenarios.store(rank, 2) == [Result.DONE]
    scenarios.assert_stored(rank, 2)


@pytest.mark.parametrize("mode", ["staged", "direct"])
def test_a_rank_starts_wherever_its_self_test_runs_out_of_memory(make_rank, simulated, caplog, mode):
    rank = make_rank(device="cuda", transfer_mode=mode)
    for allocations in itertools.count():
        scenarios.forward(rank, range(BLOCKS), 0)
        caplog.clear()
        with simulated.out_of_memory(after=allocations), caplog.at_level(logging.WARNING, "kvledger.worker.selftest"):
            tested = check_round_trip(rank.threads, 1 << 20, "tcp")
        assert scenarios.holds(rank, range(BLOCKS), 0), "wrong bytes of the self-test have stayed in the cache"
        if tested:
            break
        assert "the GPU has no memory for the self-test" in caplog.text
    assert allocations > 4
    scenarios.jobs_between_forwards(rank)


def test_a_rank_starts_on_a_gpu_that_has_no_memory_for_anything(make_rank, simulated, monkeypatch):
    """CUDA then also refuses to page-lock memory, and to make streams."""
    caches = {"layer": torch.zeros((BLOCKS, 64), device="cuda")}

    def refuse(*_):
        raise streams.DriverError("cuStreamCreate", 2)

    monkeypatch.setattr(streams.Gpu, "create_stream", refuse)
    with simulated.out_of_memory():
        rank = make_rank(caches=caches)
        assert check_round_trip(rank.threads, 1 << 20, "tcp") == 0
    scenarios.jobs_between_forwards(rank)


def test_a_full_gpu_costs_a_sample_and_not_the_step(make_rank, simulated):
    rank = make_rank(device="cuda")
    with simulated.out_of_memory():
        rank.side.bind(StepPlan(namespace=rank.keys.namespace, samples=((0, 3),)))
        rank.side.submit_saves(forward_failed=False)
    assert [sample.layers for sample in rank.side.collect().samples] == [()]


def test_a_full_gpu_costs_one_reading_of_the_weights(simulated):
    pytest.importorskip("vllm")
    from kvledger.identity.rank_weights import read_weights
    from tests.support.workers import Worker

    gc.collect()
    worker = Worker()
    worker.model.on_gpu = torch.nn.Parameter(torch.ones(8).cuda(), requires_grad=False)
    before, in_use = read_weights(worker), simulated.bytes_in_use.value
    for allocations in range(3):
        with simulated.out_of_memory(after=allocations):
            failed = read_weights(worker)
        assert failed.has_failed
        assert "out of memory" in failed.unreadable
        assert simulated.bytes_in_use.value == in_use
    assert read_weights(worker) == before
    assert not before.has_failed
