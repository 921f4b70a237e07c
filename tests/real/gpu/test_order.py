"""The order of transfers and forwards on a CUDA device, with a real store."""

import dataclasses

import pytest
import torch

from kvledger.keys import Form, Heads
from kvledger.protocol import Kind, Result
from tests.integration.test_tp_sizes import HEADS, WHOLE, interleaved
from tests.real.gpu import scenarios
from tests.support.ranks import OBJECT_BYTES, job

MODES = pytest.mark.parametrize("mode", ["staged", "direct"])


@pytest.fixture(autouse=True)
def copies_of_several_pieces(monkeypatch):
    monkeypatch.setattr("kvledger.worker.memory.layout.DEVICE_BYTES", 3 * OBJECT_BYTES)


@MODES
@pytest.mark.parametrize(
    "scenario",
    [scenarios.store_without_a_forward, scenarios.store_beside_a_load, scenarios.store_after_a_failed_forward],
)
def test_an_unusual_step_stores_only_computed_bytes(make_rank, mode, scenario):
    scenario(make_rank(device="cuda", transfer_mode=mode))


@MODES
def test_the_self_test_passes(make_rank, mode):
    scenarios.self_test(make_rank(device="cuda", transfer_mode=mode))


@pytest.mark.parametrize("how", [{}, {"turn": True}, {"mode": "direct"}], ids=["staged", "tokens first", "direct"])
def test_ranks_of_another_tensor_parallel_size_read_the_heads(make_rank, keys, how):
    def rank_of(size: int, number: int, caches: dict[str, torch.Tensor]):
        caches = {name: cache.to("cuda") for name, cache in (interleaved(caches) if "turn" in how else caches).items()}
        space = dataclasses.replace(keys, heads=Heads(HEADS, size))
        return make_rank(space, rank=number, caches=caches, transfer_mode=how.get("mode", "staged"))

    assert rank_of(1, 0, WHOLE).run(job(1, Kind.STORE, [5, 2], [0, 1]))[0].result is Result.DONE
    half = {name: cache[:, HEADS // 2 :].contiguous() for name, cache in WHOLE.items()}
    reader = rank_of(2, 1, {name: torch.zeros_like(cache) for name, cache in half.items()})
    assert reader.run(job(2, Kind.LOAD, [3, 9], [0, 1], forms=(Form(of=1),) * 2))[0].result is Result.DONE
    assert all(torch.equal(reader.caches[name].cpu()[[3, 9]], half[name][[5, 2]]) for name in half)


def test_staged_copies_run_beside_the_forward(make_rank, simulated):
    scenarios.copies_beside_the_forward(make_rank(device="cuda"))


@MODES
def test_a_rank_that_was_built_in_inference_mode_stores_and_loads(make_rank, mode):
    with torch.inference_mode():
        scenarios.jobs_between_forwards(make_rank(device="cuda", transfer_mode=mode))


@pytest.mark.parametrize(
    ("operator", "move"), [("index_select", scenarios.store), ("_index_put_impl_", scenarios.load)]
)
def test_a_copy_that_fails_half_way_has_ended_when_it_is_reported(make_rank, simulated, monkeypatch, operator, move):
    rank, launch, launches = make_rank(device="cuda"), simulated.Stream.launch, []
    assert scenarios.store(rank, 1) == [Result.DONE]

    def second_kernel_fails(stream, access, run):
        launches.append(access.name.split()[0])
        if launches[-1] == operator and launches.count(operator) == 2:
            raise RuntimeError("this launch failed")
        launch(stream, access, run)

    monkeypatch.setattr(simulated.Stream, "launch", second_kernel_fails)
    assert move(rank, 2 if move is scenarios.store else 1) == [Result.FAILED]
    scenarios.forward(rank, range(scenarios.TARGETS.stop), 3)  # a race, if the first kernel is still queued
