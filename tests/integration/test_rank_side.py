"""The rank side against a real Mooncake store: paged tensors → job → store → job → other tensors, bit by bit.

The device is a parameter: CPU memory always, CUDA where there is one; needs no vLLM.
"""

import pytest
import torch

from demo.faults import Fault, Gate
from kvledger.config import load_settings
from kvledger.errors import ConfigError
from kvledger.protocol import Kind, Ledger, PinTable, Report, Result, StepPlan
from kvledger.worker.fence import Fence
from kvledger.worker.threads import objects_per_call
from tests.support.ranks import BLOCKS, LAYERS, OBJECT_BYTES, Rank, job, same_block

DEVICES = ["cpu", *(["cuda"] if torch.cuda.is_available() else [])]
MODES = ["staged", "direct"]


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("mode", MODES)
def test_every_block_comes_back_bit_exact_and_no_other_block_is_touched(make_rank, device, mode):
    source = make_rank(device=device, seed=1, transfer_mode=mode)
    target = make_rank(device=device, transfer_mode=mode)
    names = list(range(BLOCKS - 2))
    blocks = names[::-1]
    assert [r.result for r in source.run(job(1, Kind.STORE, blocks, names))] == [Result.DONE]

    reports = target.run(job(1, Kind.LOAD, names[2:], names[2:], reply_to="r"))

    assert reports == [Report(job_id=1, ranks=(0,), result=Result.DONE)]
    assert target.side.take_finished_loads() == {"r"}
    assert target.side.take_bad_blocks() == set()
    assert all(same_block(target, n, source, blocks[n]) for n in names[2:])
    untouched = set(range(BLOCKS)) - set(names[2:])
    assert all(not target.caches[n][b].any() for n in target.caches for b in untouched)


def test_staged_and_direct_objects_are_interchangeable(make_rank):
    staged, direct = make_rank(seed=1, transfer_mode="staged"), make_rank(seed=2, transfer_mode="direct")
    staged.run(job(1, Kind.STORE, [0, 1], [0, 1]))
    direct.run(job(1, Kind.LOAD, [5, 6], [0, 1]))
    assert same_block(direct, 5, staged, 0)
    assert same_block(direct, 6, staged, 1)


class HeldFence(Fence):
    """The device has not finished the step before the test lets it."""

    def __init__(self, gate: Gate) -> None:
        super().__init__(None)
        self._gate = gate

    def wait(self, timeout_s: float) -> None:
        self._gate.pass_through()


def store_while_blocks_are_reused(monkeypatch, rank: Rank, *, honours_pins: bool) -> tuple[list[int], list[int]]:
    """Preempt a request under a store that is held before its first read, and before each call; let others overwrite
    each of its blocks that the pool hands out.

    A pool that honours pins hands out no pinned block. Returns the blocks handed out while the store was held, and after
    its report.
    """
    pins = PinTable(BLOCKS)
    ledger = Ledger(
        num_ranks=1, pins=pins, max_store_attempts=1, stall_timeout_s=1.0, retry_backoff_s=1.0, outage_pause_s=1.0
    )
    ledger.begin_generation("r")
    freed = [1, 2, 3, 4]
    store_job = ledger.emit_store("r", 4, freed, [i.to_bytes(4, "big") for i in range(4)], now=0.0)
    assert store_job is not None
    ledger.end_generation("r")  # preempted: vLLM frees its blocks at once
    gates = {"fence": Gate(), "exists": Gate(), "put": Gate()}
    monkeypatch.setattr(rank.side, "_record_fence", lambda _device: HeldFence(gates["fence"]))
    rank.client.add(Fault(operation="exists", gate=gates["exists"]))
    rank.client.add(Fault(operation="put", gate=gates["put"]))
    rank.submit(store_job)

    def reuse() -> list[int]:
        taken = [b for b in freed if not honours_pins or b not in dict(pins.blocks())]
        freed[:] = [b for b in freed if b not in taken]
        for cache in rank.caches.values():
            cache[taken] = -1.0
        return taken

    while_held = []
    for gate in gates.values():
        assert gate.reached.wait(10)
        while_held += reuse()
        gate.open()
    for report in rank.reports():
        assert ledger.apply_report(report, 1.0) is not None
    return while_held, reuse()


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("mode", MODES)
def test_block_reuse_under_a_held_put_changes_no_stored_byte(make_rank, monkeypatch, device, mode):
    rank = make_rank(device=device, seed=3, transfer_mode=mode)
    original = {n: t.clone() for n, t in rank.caches.items()}

    while_held, after = store_while_blocks_are_reused(monkeypatch, rank, honours_pins=True)

    assert while_held == []
    assert after == [1, 2, 3, 4]
    reader = make_rank(device=device, transfer_mode=mode)
    reader.run(job(1, Kind.LOAD, [1, 2, 3, 4], [0, 1, 2, 3]))
    assert all(torch.equal(reader.caches[n][1:5], original[n][1:5]) for n in original)


@pytest.mark.parametrize("mode", MODES)
def test_the_check_above_can_fail(make_rank, monkeypatch, mode):
    """Negative control: with a pool that ignores pins the stored bytes are another request's."""
    rank = make_rank(seed=3, transfer_mode=mode)
    while_held, _ = store_while_blocks_are_reused(monkeypatch, rank, honours_pins=False)
    assert while_held == [1, 2, 3, 4]
    reader = make_rank(transfer_mode=mode)
    reader.run(job(1, Kind.LOAD, [1, 2, 3, 4], [0, 1, 2, 3]))
    assert all((t[1:5] == -1.0).all() for t in reader.caches.values())


def test_ranks_in_another_namespace_refuse_the_plan(make_rank):
    rank = make_rank()
    with pytest.raises(ConfigError, match="namespace"):
        rank.side.bind(StepPlan(namespace="other"))


def test_block_that_fits_no_batch_is_an_error_at_start(store, keys):
    with pytest.raises(ConfigError, match="max_batch_bytes"):
        Rank(store, keys, max_batch_bytes="1KiB", staging_bytes="4KiB")


def test_direct_mode_bounds_segments(make_rank):
    rank = make_rank(seed=1, transfer_mode="direct", max_segments_in_flight=4 * LAYERS)
    rank.run(job(1, Kind.STORE, list(range(9)), list(range(9))))
    assert rank.client.calls("put") == 5


def test_only_tcp_bounds_segments():
    limits = {"max_batch_bytes": "64MiB", "max_segments_in_flight": 1536, "master_server_address": "127.0.0.1:1"}
    assert objects_per_call(load_settings({**limits, "protocol": "tcp"}, {}), 160, 1 << 20) == 4
    assert objects_per_call(load_settings({**limits, "protocol": "rdma"}, {}), 160, 1 << 20) == 64


def test_a_load_does_not_wait_for_the_forward_of_its_step(make_rank, monkeypatch):
    """vLLM asks for asynchronous loads when it has launched the forward, which does not touch their blocks."""
    rank = make_rank()
    recorded: list[str] = []

    def record(_device: torch.device) -> Fence:
        recorded.append("fence")
        return Fence(None)

    monkeypatch.setattr(rank.side, "_record_fence", record)
    load = job(1, Kind.LOAD, [0], [0], reply_to="r")
    rank.side.bind(StepPlan(namespace=rank.keys.namespace, jobs=(load,)))
    recorded.append("forward")
    rank.side.start_loads()
    rank.side.submit_stores(forward_failed=False)
    rank.reports()
    assert recorded == ["fence", "forward"]


def test_job_without_progress_is_given_up(make_rank):
    rank = make_rank(seed=1, transfer_timeout_s=0.3, transfer_mode="direct")
    gate = Gate()
    rank.client.add(Fault(operation="exists", call=1, gate=gate))
    rank.submit(job(1, Kind.STORE, [0], [0]), job(2, Kind.STORE, [1], [1]))
    assert gate.reached.wait(10)
    assert [(r.job_id, r.result) for r in rank.reports()] == [
        (1, Result.INDETERMINATE),
        (2, Result.DROPPED),
    ]
    gate.open()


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
