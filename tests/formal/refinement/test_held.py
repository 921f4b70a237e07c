"""A real rank starts a store only when it has both the verdict and the fence, in either order (`MCEarlyOutput`)."""

import contextlib

import pytest
from msgspec.structs import replace
from vllm.v1.outputs import KVConnectorOutput

from conformance.refinement.gated import Deployment, Rank
from conformance.refinement.world import Bounds
from kvledger.metadata import LedgerMetadata
from kvledger.protocol import Job, Kind, Result, StepPlan
from kvledger_conformance.engine.watch import settle

STORE = Job(job_id=1, kind=Kind.STORE, generation=1, block_ids=(1,), hashes=(b"a",), epoch="")


@pytest.fixture(params=["staged", "direct"])
def rank(request):
    bounds = Bounds(max_pinned=1, max_attempts=0, max_job=1, depth=1, staged=request.param == "staged", slides=False)
    with contextlib.closing(Rank(Deployment(bounds, ranks=1, blocks=1), 0, {})) as made:
        yield made


def step(rank, **fields):
    """Returns the step's fence."""
    plan = StepPlan(namespace=rank.connector.rank_side.parts.keys.agreement, **fields)
    return rank.begin_step(LedgerMetadata(plan), stores=bool(plan.jobs))


def puts(rank):
    settle()
    return len(rank.new_calls(Kind.STORE))


def test_a_store_behind_its_fence_waits_for_the_verdict(rank):
    step(rank, jobs=(STORE,)).decide(passes=True)
    step(rank)
    assert puts(rank) == 0
    step(rank, confirmed=(1,))
    assert puts(rank) == 1


def test_a_confirmed_store_waits_for_its_fence(rank):
    fence = step(rank, jobs=(STORE,))
    step(rank, confirmed=(1,))
    assert puts(rank) == 0
    fence.decide(passes=True)
    assert puts(rank) == 1


def test_a_refused_store_is_reported_without_a_put(rank):
    step(rank, jobs=(STORE,)).decide(passes=True)
    step(rank, cancelled=(1,))
    assert puts(rank) == 0
    assert [report.result for report in rank.hand_in(KVConnectorOutput()).reports()] == [Result.DROPPED]


def test_one_plan_confirms_a_store_and_refuses_another_and_the_shutdown_drops_a_third(rank):
    step(rank, jobs=tuple(replace(STORE, job_id=job_id) for job_id in (1, 2, 3))).decide(passes=True)
    step(rank, cancelled=(1,), confirmed=(3,))
    side = rank.connector.rank_side
    assert (puts(rank), side.view().over, side.view().held) == (1, {1}, {2})
    rank.close()
    assert side.view().over >= {1, 2}
