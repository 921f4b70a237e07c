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
        ({"refCount": (1, 0)}, "block 1 has 2 references, held by kvledger, model 1"),
        ({"refCount": (2, 1)}, "block 2 has 0 references, not held by kvledger, model 1"),
        ({"nextJob": 3}, "next job: 2, model 3"),
        ({"knownStored": frozenset("a")}, "known stored: {}, model {'a'}"),
        ({"mute": True}, "mute: False, model True"),
        ({"hitFailed": (True,)}, "requests whose hit failed"),
        ({"tracker": ({**NO_TRACKER, "generation": 1, "frontier": 0},)}, "trackers"),
        ({"tracker": ({**NO_TRACKER, "generation": 1, "frontier": 1, "attempts": (1,)},)}, "trackers"),
        ({"tracker": ({**NO_TRACKER, "generation": 2, "frontier": 1},)}, "jobs"),
        ({"ledger": ({**NO_LED, "state": "live"},)}, "pins"),
        (
            {"ledger": ({**NO_LED, "state": "live", "held": frozenset({1}), "reported": frozenset({1})},)},
            "open jobs and who reported",
        ),
        (
            {"ledger": ({**NO_LED, "state": "live", "held": frozenset({1}), "copiedOrAbandoned": frozenset({1})},)},
            "who copied",
        ),
        ({"rankJob": (({**NO_RK, "state": "queued"},),)}, "jobs of ranks"),
        ({"rankJob": (({**NO_RK, "state": "held"},),)}, "held by ranks"),
        ({"rankJob": (({**NO_RK, "state": "refused"},),)}, "jobs of ranks"),
        ({"mark": (NO_MARK, NO_MARK)}, "mark of block 1: promised, model none"),
        ({"mark": ({"state": "confirmed", "step": 0}, NO_MARK)}, "mark of block 1: promised, model confirmed"),
        ({"rankJob": (({**NO_RK, "state": "ready"},),)}, "unread reports"),
        ({"store": ({("a", 0): ("a", 0)},)}, "found by a lookup"),
    ],
)
def test_every_difference_is_seen_and_named(adapter, change, told):
    (first, *_) = ledger_state.differences(adapter, {**ADMITTED, **change})
    assert told in first


def test_wrong_answers_to_core_are_seen(adapter, monkeypatch):
    monkeypatch.setattr(adapter.side, "has_pending_block_frees", lambda: True)
    assert ledger_state.answers(adapter, ADMITTED) == ["has_pending_block_frees: True, model False"]


def test_action_that_kvledger_refuses_is_a_divergence(adapter):
    adapter.rank[0].accept(adapter.job(1))
    with pytest.raises(Divergence, match="RankAccept is refused: job told twice"):
        hold_and_confirm(adapter)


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
