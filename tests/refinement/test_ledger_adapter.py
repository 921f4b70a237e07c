"""The adapter that drives kvledger along the model's edges is itself strict."""

import pytest

from conformance.refinement import refusals
from conformance.refinement import state as ledger_state
from conformance.refinement.adapter import LedgerAdapter
from conformance.refinement.world import Bounds, Divergence, Objects, Pool
from conformance.tla.value import Fun

BOUNDS = Bounds(max_pinned=2, max_attempts=1, max_job=1, depth=1, staged=False, slides=False)
NO_STEP = {
    "on": False,
    "req": 0,
    "fate": "good",
    "wr": frozenset(),
    "rd": frozenset(),
    "jobs": frozenset(),
    "rep": frozenset(),
    "cop": frozenset(),
}
NO_LED = {"st": "none", "held": frozenset(), "rep": frozenset(), "cnt": 0, "cop": frozenset(), "bad": frozenset()}
NO_RK = {"st": "none", "bad": frozenset(), "slot": (("none", 0),)}
NO_JOB = {"kind": "none", "req": 0, "gen": 0, "epoch": 0, "items": frozenset()}
NO_MARK = {"st": "none", "step": 0}
NO_TRACKER = {"gen": 0, "front": 0, "retry": frozenset(), "load": "none", "att": (0,)}
START = {
    "rst": ("none",), "rp": (("a",),), "rgen": (0,), "full": (0,), "tbl": ((0,),), "ref": (0, 0), "cached": ("none", "none"),
    "preempted": frozenset(), "owed": 0, "pipe": (NO_STEP,), "calm": False, "epoch": 0, "trk": (NO_TRACKER,), "nextJob": 1,
    "job": (NO_JOB,), "led": (NO_LED,), "known": frozenset(), "nohit": (False,), "stalled": False, "mute": False,
    "hooked": (0,), "polled": (0,), "fwd": (0,), "rk": ((NO_RK,),), "mem": ((("junk", 0), ("junk", 0)),), "dma": frozenset(),
    "store": ({("a", 0): ("none", 0)},), "mark": (NO_MARK, NO_MARK),
}  # fmt: skip
WAITING = {**START, "rst": ("waiting",)}
SENT = {**NO_STEP, "on": True, "req": 1, "wr": frozenset({Fun(block=1, hash="a")}), "jobs": frozenset({1})}
ADMITTED = {
    **START, "rst": ("running",), "rgen": (1,), "full": (1,), "tbl": ((1,),), "ref": (2, 0), "pipe": (SENT,), "nextJob": 2,
    "trk": ({**NO_TRACKER, "gen": 1, "front": 1},), "led": ({**NO_LED, "st": "live", "held": frozenset({1})},),
    "job": ({**NO_JOB, "kind": "store", "req": 1, "gen": 1, "items": frozenset({Fun(idx=1, block=1, hash="a")})},),
    "mark": ({"st": "promised", "step": 1}, NO_MARK),
}  # fmt: skip


@pytest.fixture
def adapter() -> LedgerAdapter:
    made = LedgerAdapter(START, BOUNDS)
    made.do("Arrive", START, WAITING)
    made.do("AdmitCompute", WAITING, ADMITTED)
    return made


def hold_and_confirm(adapter):
    for action in ("RankAccept", "UpdateFromOutput", "EmptyStep", "RankAccept"):
        adapter.do(action, ADMITTED, {**ADMITTED, "hooked": (1,)})


def test_admission_leads_to_the_model_s_state(adapter):
    assert ledger_state.differences(adapter, ADMITTED) == []
    assert ledger_state.answers(adapter, ADMITTED) == []
    assert refusals.sweep(adapter, ADMITTED) > 0


@pytest.mark.parametrize(
    ("change", "told"),
    [
        ({"ref": (1, 0)}, "block 1 has 2 references, held by kvledger, model 1"),
        ({"ref": (2, 1)}, "block 2 has 0 references, not held by kvledger, model 1"),
        ({"nextJob": 3}, "next job: 2, model 3"),
        ({"known": frozenset("a")}, "known stored: {}, model {'a'}"),
        ({"mute": True}, "mute: False, model True"),
        ({"nohit": (True,)}, "requests whose hit failed"),
        ({"trk": ({**NO_TRACKER, "gen": 1, "front": 0},)}, "trackers"),
        ({"trk": ({**NO_TRACKER, "gen": 1, "front": 1, "att": (1,)},)}, "trackers"),
        ({"trk": ({**NO_TRACKER, "gen": 2, "front": 1},)}, "jobs"),
        ({"led": ({**NO_LED, "st": "live"},)}, "pins"),
        (
            {"led": ({**NO_LED, "st": "live", "held": frozenset({1}), "rep": frozenset({1})},)},
            "open jobs and who reported",
        ),
        ({"led": ({**NO_LED, "st": "live", "held": frozenset({1}), "cop": frozenset({1})},)}, "who copied"),
        ({"rk": (({**NO_RK, "st": "queued"},),)}, "jobs of ranks"),
        ({"rk": (({**NO_RK, "st": "held"},),)}, "held by ranks"),
        ({"rk": (({**NO_RK, "st": "refused"},),)}, "jobs of ranks"),
        ({"mark": (NO_MARK, NO_MARK)}, "mark of block 1: promised, model none"),
        ({"mark": ({"st": "confirmed", "step": 0}, NO_MARK)}, "mark of block 1: promised, model confirmed"),
        ({"rk": (({**NO_RK, "st": "ready"},),)}, "unread reports"),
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
    queued, running, ready = (({"st": s, "bad": frozenset[int]()},) for s in ("queued", "running", "ready"))
    adapter.do("RankStart", {**ADMITTED, "rk": (queued,)}, {**ADMITTED, "rk": (running,)})
    moving = {**ADMITTED, "rk": (running,), "dma": frozenset({Fun(rank=1, job=1, idx=1)})}
    with pytest.raises(Divergence, match="its bytes move"):
        adapter.do("RankExpire", moving, {**moving, "rk": (ready,)})
    adapter.do("RankExpire", {**moving, "dma": frozenset()}, {**moving, "rk": (ready,)})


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
