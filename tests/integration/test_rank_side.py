"""The rank side against a real Mooncake store: paged tensors → job → store → job → other tensors, bit by bit.

The device is a parameter: CPU memory always, CUDA where there is one; needs no vLLM.
"""

import threading

import pytest
import torch

from harness.faults import Fault
from kvledger.errors import ConfigError
from kvledger.protocol import Copied, Kind, Report, Result, StepPlan
from kvledger.settings.loading import load_settings
from kvledger.worker.fence import Fence
from kvledger.worker.memory.budget import Budget
from kvledger.worker.transfer.threads.direct import objects_per_call
from tests.support.limits import HANG_S
from tests.support.ranks import BLOCKS, LAYERS, OBJECT_BYTES, Rank, hold, job, same_block

DEVICES = ["cpu", *(["cuda"] if torch.cuda.is_available() else [])]
MODES = ["staged", "direct"]


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize(("writes", "reads"), [("staged", "staged"), ("direct", "direct"), ("staged", "direct")])
def test_every_block_comes_back_bit_exact_and_no_other_block_is_touched(make_rank, device, writes, reads):
    source = make_rank(device=device, seed=1, transfer_mode=writes)
    target = make_rank(device=device, transfer_mode=reads)
    names = list(range(BLOCKS - 2))
    blocks = names[::-1]
    assert [r.result for r in source.run(job(1, Kind.STORE, blocks, names))] == [Result.DONE]

    reports = target.run(job(1, Kind.LOAD, names[2:], names[2:], reply_to="r"))

    assert reports == [Report(job_id=1, ranks=(0,), result=Result.DONE)]
    assert target.finished_loads == ["r"]
    assert target.bad_blocks == []
    assert all(same_block(target, n, source, blocks[n]) for n in names[2:])
    untouched = set(range(BLOCKS)) - set(names[2:])
    assert all(not target.caches[n][b].any() for n in target.caches for b in untouched)


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("refusals", [0, 3])
def test_blocks_may_be_overwritten_while_the_store_is_still_busy_with_what_they_held(make_rank, device, refusals):
    """If the store has no room for an object, the rank offers its copy again."""
    rank, reader = make_rank(device=device, seed=3, refused_retry_s=20.0), make_rank(device=device)
    blocks, original = [0, 1, 2, 3], {n: t.clone() for n, t in rank.caches.items()}
    for call in range(1, refusals + 1):
        rank.client.add(Fault(operation="put", call=call, code=-200, positions=frozenset({0}) if call > 1 else None))
    held = hold(rank.client, "put", call=1)
    rank.submit(job(1, Kind.STORE, blocks, blocks))
    assert held.reached.wait(HANG_S)
    results = rank.collect()
    assert (results.copied, results.reports) == ([Copied(job_id=1, ranks=(0,))], [])
    rank.overwrite(blocks)
    held.open()
    assert rank.side.wait_idle(HANG_S)
    results = rank.collect()
    assert [(r.result, r.bad) for r in results.reports] == [(Result.DONE, ())]
    assert results.copied == []
    reader.run(job(1, Kind.LOAD, blocks, blocks))
    assert all(torch.equal(reader.caches[n][:4], original[n][:4]) for n in original)


def test_ranks_in_another_namespace_refuse_the_plan(make_rank):
    rank = make_rank()
    with pytest.raises(ConfigError, match="namespace"):
        rank.side.bind(StepPlan(namespace="other"))


def test_block_that_fits_no_batch_is_an_error_at_start(store, keys):
    with pytest.raises(ConfigError, match="max_batch_bytes"):
        Rank(store, keys, max_batch_bytes="1KiB", staging_bytes="4KiB")


def test_direct_mode_bounds_segments(make_rank):
    rank = make_rank(seed=1, transfer_mode="direct", max_segments_in_flight=6 * LAYERS)
    rank.run(job(1, Kind.STORE, list(range(9)), list(range(9))))
    assert rank.client.calls("put") == 5


def test_every_protocol_bounds_segments():
    limits = {"max_segments_in_flight": 1536, "master_server_address": "127.0.0.1:1"}
    budget = Budget(384 << 20, 64 << 20)
    assert objects_per_call(load_settings({**limits, "protocol": "tcp"}, {}), budget, 160, 1 << 20) == 4
    assert objects_per_call(load_settings({**limits, "protocol": "rdma"}, {}), budget, 160, 1 << 20) == 4
    assert objects_per_call(load_settings({**limits, "protocol": "rdma"}, {}), budget, 1600, 1 << 20) == 1


def test_staged_mode_bounds_segments(make_rank):
    rank = make_rank(seed=1, max_segments_in_flight=6)
    rank.run(job(1, Kind.STORE, list(range(9)), list(range(9))))
    assert rank.run(job(2, Kind.LOAD, list(range(9)), list(range(9))))[0].bad == ()
    assert (rank.client.calls("put"), rank.client.calls("get")) == (5, 9), "room is left for spare threads"


def test_two_direct_loads_run_at_a_time_with_rdma(make_rank):
    rank = make_rank(seed=1, transfer_mode="direct", protocol="rdma")
    rank.run(job(1, Kind.STORE, [0, 1], [0, 1]))
    get, both = rank.client.get, threading.Barrier(2, timeout=HANG_S)

    def get_together(*arguments):
        both.wait()
        return get(*arguments)

    rank.client.get = get_together
    reports = rank.run(job(2, Kind.LOAD, [2], [0]), job(3, Kind.LOAD, [3], [1]))
    assert [report.result for report in reports] == [Result.DONE] * 2
    assert same_block(rank, 0, rank, 2)
    assert same_block(rank, 1, rank, 3)


def test_a_load_does_not_wait_for_the_forward_of_its_step(make_rank, monkeypatch):
    """vLLM asks for asynchronous loads when it has launched the forward, which does not touch their blocks."""
    rank = make_rank()
    recorded: list[str] = []

    def record(_device: torch.device) -> Fence:
        recorded.append("fence")
        return Fence(None)

    monkeypatch.setattr(rank.side.parts, "record_fence", record)
    load = job(1, Kind.LOAD, [0], [0], reply_to="r")
    rank.side.bind(StepPlan(namespace=rank.keys.namespace, jobs=(load,)))
    recorded.append("forward")
    rank.side.start_loads()
    rank.side.submit_saves(forward_failed=False)
    rank.reports()
    assert recorded == ["fence", "forward"]


@pytest.mark.parametrize("mode", MODES)
def test_job_that_waits_for_others_of_a_slow_store_is_not_given_up(make_rank, mode):
    rank = make_rank(seed=1, transfer_timeout_s=1.2, max_batch_bytes=OBJECT_BYTES, transfer_mode=mode, delay_s=0.1)
    rank.submit(*(job(n, Kind.STORE, [n], [n]) for n in range(1, 9)))
    assert [(r.job_id, r.result) for r in rank.reports()] == [(n, Result.DONE) for n in range(1, 9)]


@pytest.mark.parametrize("mode", MODES)
def test_chunk_of_a_deep_model_is_stored_and_loaded_whole(make_rank, mode):
    """2,048 tokens of a 32-layer model are 4,096 runs, twice what Mooncake queues per peer over TCP."""
    deep = {"layers": 32, "shape": (128, 2, 16, 16), "transfer_mode": mode, "max_batch_bytes": "8MiB"}
    source, target = (make_rank(seed=seed, staging_bytes="64MiB", **deep) for seed in (1, 2))
    blocks = list(range(128))
    for rank, kind in ((source, Kind.STORE), (target, Kind.LOAD)):
        assert rank.run(job(1, kind, blocks, blocks)) == [Report(job_id=1, ranks=(0,), result=Result.DONE)]
    assert all(torch.equal(source.caches[n], target.caches[n]) for n in source.caches)
