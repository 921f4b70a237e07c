"""The adapter that drives kvledger along the model's edges is itself strict."""

import pytest

from conformance.refinement import refusals
from conformance.refinement import state as ledger_state
from conformance.refinement.adapter import LedgerAdapter
from conformance.refinement.world import Bounds, Divergence, Objects, Pool
from conformance.tla.value import Fun

BOUNDS = Bounds(max_pinned=2, max_attempts=1, max_job=1, depth=1, staged=False, slides=False)
NO_STEP = {
    "inFlight": False,
    "request": 0,
    "fate": "good",
    "writes": frozenset(),
    "reads": frozenset(),
    "jobs": frozenset(),
    "reported": frozenset(),
    "copiedOrAbandoned": frozenset(),
}
NO_LED = {
    "state": "none",
    "held": frozenset(),
    "reported": frozenset(),
    "reportCount": 0,
    "copiedOrAbandoned": frozenset(),
    "bad": frozenset(),
}
NO_RK = {"state": "none", "bad": frozenset(), "slot": (("none", 0),)}
NO_JOB = {"kind": "none", "request": 0, "generation": 0, "epoch": 0, "items": frozenset()}
NO_MARK = {"state": "none", "step": 0}
NO_TRACKER = {"generation": 0, "frontier": 0, "retry": frozenset(), "load": "none", "attempts": (0,)}
START = {
    "status": ("none",),
    "prompt": (("a",),),
    "currentGeneration": (0,),
    "fullBlocks": (0,),
    "blockTable": ((0,),),
    "refCount": (0, 0),
    "cachedHash": ("none", "none"),
    "preempted": frozenset(),
    "makingRoomFor": 0,
    "pipeline": (NO_STEP,),
    "calm": False,
    "epoch": 0,
    "tracker": (NO_TRACKER,),
    "nextJob": 1,
    "job": (NO_JOB,),
    "ledger": (NO_LED,),
    "knownStored": frozenset(),
    "hitFailed": (False,),
    "stalled": False,
    "mute": False,
    "accepted": (0,),
    "polled": (0,),
    "forwarded": (0,),
    "rankJob": ((NO_RK,),),
    "memory": ((("junk", 0), ("junk", 0)),),
    "dma": frozenset(),
    "store": ({("a", 0): ("none", 0)},),
    "mark": (NO_MARK, NO_MARK),
}
WAITING = {**START, "status": ("waiting",)}
SENT = {
    **NO_STEP,
    "inFlight": True,
    "request": 1,
    "writes": frozenset({Fun(block=1, hash="a")}),
    "jobs": frozenset({1}),
}
ADMITTED = {
    **START,
    "status": ("running",),
    "currentGeneration": (1,),
    "fullBlocks": (1,),
    "blockTable": ((1,),),
    "refCount": (2, 0),
    "pipeline": (SENT,),
    "nextJob": 2,
    "tracker": ({**NO_TRACKER, "generation": 1, "frontier": 1},),
    "ledger": ({**NO_LED, "state": "live", "held": frozenset({1})},),
    "job": (
        {
            **NO_JOB,
            "kind": "store",
            "request": 1,
            "generation": 1,
            "items": frozenset({Fun(index=1, block=1, hash="a")}),
        },
    ),
    "mark": ({"state": "promised", "step": 1}, NO_MARK),
}


@pytest.fixture
def adapter() -> LedgerAdapter:
    made = LedgerAdapter(START, BOUNDS)
    made.do("Arrive", START, WAITING)
    made.do("AdmitCompute", WAITING, ADMITTED)
    return made


def hold_and_confirm(adapter):
    for action in ("RankAccept", "UpdateFromOutput", "EmptyStep", "RankAccept"):
        adapter.do(action, ADMITTED, {**ADMITTED, "accepted": (1,)})


def test_admission_leads_to_the_model_s_state(adapter):
    assert ledger_state.differences(adapter, ADMITTED) == []
    assert ledger_state.answers(adapter, ADMITTED) == []
    assert refusals.sweep(adapter, ADMITTED) > 0


@pytest.mark.parametrize(
    ("change", "told"),
    [
        ({"refCount": (1, 0)}, "the connector counts 2 references to block 1, but the model counts 1 reference"),
        ({"refCount": (2, 1)}, "counts 0 references to block 2, but the model counts 1 reference"),
        ({"nextJob": 3}, "has emitted 1 job, but the model has emitted 2 jobs"),
        ({"knownStored": frozenset("a")}, "does not count hash a as stored, but the model does"),
        ({"mute": True}, "as free to store, but the model counts the engine as mute"),
        ({"hitFailed": (True,)}, "does not count the hit of request 1 as failed"),
        (
            {"tracker": ({**NO_TRACKER, "generation": 1, "frontier": 0},)},
            "has 1 block of request 1 behind the frontier",
        ),
        (
            {"tracker": ({**NO_TRACKER, "generation": 1, "frontier": 1, "attempts": (1,)},)},
            "the model counts 1 failed store of index 1",
        ),
        (
            {"tracker": ({**NO_TRACKER, "generation": 2, "frontier": 1},)},
            "the model ascribes job 1 to an old generation",
        ),
        ({"ledger": ({**NO_LED, "state": "live"},)}, "pins block 1 for job 1, but the model pins no block"),
        (
            {"ledger": ({**NO_LED, "state": "live", "held": frozenset({1}), "reported": frozenset({1})},)},
            "counts no rank as having reported job 1, but the model counts rank 1",
        ),
        (
            {"ledger": ({**NO_LED, "state": "live", "held": frozenset({1}), "copiedOrAbandoned": frozenset({1})},)},
            "counts no rank as having copied job 1, but the model counts rank 1",
        ),
        ({"rankJob": (({**NO_RK, "state": "queued"},),)}, "does not have job 1 queued on rank 1"),
        ({"rankJob": (({**NO_RK, "state": "held"},),)}, "does not hold job 1 on rank 1 until its verdict"),
        ({"rankJob": (({**NO_RK, "state": "refused"},),)}, "does not have job 1 refused on rank 1"),
        ({"mark": (NO_MARK, NO_MARK)}, "has block 1 marked as promised, but the model has it unmarked"),
        (
            {"mark": ({"state": "confirmed", "step": 0}, NO_MARK)},
            "has block 1 marked as promised, but the model has it marked as confirmed",
        ),
        (
            {"rankJob": (({**NO_RK, "state": "ready"},),)},
            "does not have a report of job 1 (no index failed) ready on rank 1",
        ),
        (
            {"store": ({("a", 0): ("a", 0)},)},
            "finds nothing under key a in shard 1, but the model finds the bytes of a",
        ),
    ],
)
def test_every_difference_is_seen_and_named(adapter, change, told):
    (first, *_) = ledger_state.differences(adapter, {**ADMITTED, **change})
    assert told in first


def test_wrong_answers_to_core_are_seen(adapter, monkeypatch):
    monkeypatch.setattr(adapter.side, "has_pending_block_frees", lambda: True)
    assert ledger_state.answers(adapter, ADMITTED) == [
        "the connector answers yes to has_pending_block_frees, but the model answers no"
    ]


def test_action_that_kvledger_refuses_is_a_divergence(adapter):
    adapter.rank[0].accept(adapter.job(1))
    with pytest.raises(Divergence, match=r"RankAccept is refused: job told twice.*rank 1\)$"):
        hold_and_confirm(adapter)


@pytest.mark.parametrize(
    ("action", "method", "answer", "told"),
    [
        ("RankStart", "start", None, "starts no job on rank 1, but the model starts job 1"),
        ("RankCopied", "copied", False, "does not count job 1 as copied on rank 1, but the model does"),
        ("RankQuarantine", "quarantine", False, "does not quarantine job 1 on rank 1, but the model does"),
        ("RankExpire", "expire", [], "reports no job as expired on rank 1, but the model reports job 1"),
    ],
)
def test_step_that_a_rank_does_not_take_is_named(adapter, monkeypatch, action, method, answer, told):
    monkeypatch.setattr(adapter.rank[0], method, lambda *_: answer)
    with pytest.raises(Divergence, match=f"^the connector {told}$"):
        adapter.do(action, ADMITTED, {**ADMITTED, "rankJob": (({**NO_RK, "state": "running"},),)})


def test_forbidden_step_that_goes_through_is_named(adapter, monkeypatch):
    monkeypatch.setattr(adapter.rank[0], "quarantine", lambda *_: True)
    with pytest.raises(Divergence, match=r"allows a quarantine of job 1 on rank 1, .* but the model forbids it"):
        refusals.sweep(adapter, ADMITTED)


def test_unknown_action_is_a_divergence(adapter):
    with pytest.raises(Divergence, match="does not know the action Dance"):
        adapter.do("Dance", ADMITTED, ADMITTED)


def test_step_that_core_would_not_take_is_a_divergence():
    with pytest.raises(Divergence, match="core does not step"):
        LedgerAdapter(START, BOUNDS).do("EmptyStep", START, START)


def test_a_bound_does_not_pass_while_bytes_move(adapter):
    hold_and_confirm(adapter)
    queued, running, ready = (({"state": s, "bad": frozenset[int]()},) for s in ("queued", "running", "ready"))
    adapter.do("RankStart", {**ADMITTED, "rankJob": (queued,)}, {**ADMITTED, "rankJob": (running,)})
    moving = {**ADMITTED, "rankJob": (running,), "dma": frozenset({Fun(rank=1, job=1, index=1)})}
    with pytest.raises(Divergence, match="its bytes move"):
        adapter.do("RankExpire", moving, {**moving, "rankJob": (ready,)})
    adapter.do("RankExpire", {**moving, "dma": frozenset()}, {**moving, "rankJob": (ready,)})


def test_pool_refuses_to_free_what_nobody_holds():
    pool = Pool(2)
    pool.touch(pool.blocks[1:2])
    pool.free_blocks(pool.blocks[1:2])
    with pytest.raises(Divergence, match="block 1 is freed although nobody holds it"):
        pool.free_blocks(pool.blocks[1:2])


def test_store_keeps_the_first_object_and_answers_as_the_lookup_does():
    objects = Objects(ranks=2)
    objects.put(0, b"a", "", "first")
    objects.put(0, b"a", "", "second")
    assert objects.get(0, b"a", "") == "first"
    lookup = objects.ask([b"a", b"b"], "")
    assert (lookup.found, lookup.missed) == (0, b"a")  # the other rank has it not
    objects.put(1, b"a", "", "first")
    lookup = objects.ask([b"a", b"b"], "")
    assert (lookup.found, lookup.missed) == (1, b"b")
    assert objects.ask([b"a"], "later epoch").found == 0
