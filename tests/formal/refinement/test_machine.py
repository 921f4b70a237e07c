"""Traces of the model that Hypothesis chooses, and those of the wrong models, on kvledger and on kvledger with a bug."""

import contextlib
import functools
import json
from unittest import mock

import pytest

from conformance.model import manifest
from conformance.refinement import counterexamples, machine, pages, tour
from conformance.refinement.twins.in_adapter import LEDGER_PATCHES
from conformance.refinement.twins.patches import PATCHES
from conformance.refinement.world import Divergence
from conformance.tla import graph, module, tlc
from kvledger.connector import MooncakeLedgerConnector
from kvledger.metadata import LedgerWorkerMetadata
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.transfer.context import RankContext
from scripts.selection import SEED_VARIABLE

pytestmark = pytest.mark.long

EXAMPLES = counterexamples.load()
MADE_ANEW = ("no-pins", "hit-offered-again", "reset-keeps-keys")
"""Short runs of TLC: the kept traces are those that it finds now."""


sliced = functools.cache(graph.export)


@pytest.mark.timeout(2700)  # the main case takes four minutes on a core of its own
@pytest.mark.parametrize("name", [tour.WHOLE, *tour.NIGHTLY])
def test_the_connector_follows_the_model(name):
    """All of the main case, and loads on two ranks. `test_tours.py` runs the machine on the other slices."""
    result = machine.run(sliced(name))
    assert result["failure"] == ""
    assert set(result["actions"]) == {action for _, action, _ in sliced(name).edges}


def no_bad_blocks(connector):
    connector._bad_blocks.clear()
    return set()


SEGMENTS = CacheLayout.segments
STORE = ["Arrive", "AdmitCompute", "RankAccept", "RankForward", "TakeReports", "UpdateFromOutput", "EmptyStep"]
"""Up to the step that carries the verdict."""
WRONG_VERSIONS = {
    "connector.py hides the blocks of a failed load": (
        lambda: mock.patch.object(MooncakeLedgerConnector, "get_block_ids_with_load_errors", no_bad_blocks),
        "abandon",
        ["Arrive", "ForeignPut", "AdmitLoad", "RankAccept", "RankForward", "RankDrop", "TakeReports", "UpdateFromOutput"],
        "the connector lets vLLM keep 1 block of request 1, but the model lets vLLM keep 0 blocks",
    ),
    "metadata.py loses the second rank's reports": (
        lambda: mock.patch.object(LedgerWorkerMetadata, "aggregate", lambda first, _second: first),
        "order",
        [*STORE, *STORE[2:5], *2 * ["RankAccept", "RankDrop", "TakeReports"], "UpdateFromOutput"],
        "the connector counts 2 references to block 1, but the model counts 1 reference",
    ),
    "worker/ stores the bytes of another block": (
        lambda: mock.patch.object(CacheLayout, "segments", lambda self, ids: SEGMENTS(self, [b + 1 for b in ids])),
        "retry",
        [*STORE, "RankAccept", "RankStart", "DmaMove"],
        "the connector finds WRONG BYTES under key a in shard 1, but the model finds the bytes of a",
    ),
    "worker/ stores before the forward": (
        PATCHES["store-when-told"], "retry", STORE[:3], "rank 1 begins a put before the compute fence has passed",
    ),
    "protocol/ takes no pins": (
        PATCHES["no-pins"], "retry", STORE[:2], "counts 1 reference to block 1, but the model counts 2 references",
    ),
}  # fmt: skip


@pytest.mark.parametrize(("patch", "name", "actions", "says"), WRONG_VERSIONS.values(), ids=WRONG_VERSIONS)
def test_a_bug_is_found_and_shrunk_to_the_actions_that_it_needs(patch, name, actions, says, monkeypatch):
    monkeypatch.delenv(SEED_VARIABLE, raising=False)  # another seed may end in another shortest trace
    with patch():
        *told, wrong = machine.run(sliced(name), "ci")["failure"].splitlines()
    assert sorted(line.split()[1] for line in told if line[:3].strip()) == sorted(actions)
    assert wrong.startswith("  => ")
    assert says in wrong


def test_a_load_that_writes_after_it_was_given_up_is_found():
    made = machine.machine_for(pieces := machine.for_real_ranks(sliced("pieces")))
    *path, give_up = next(
        (*made.paths[source], number)
        for number, (source, action, _) in enumerate(pieces.edges)
        if action == "RankExpire" and ("a", 0) in pieces.state(source)["memory"][0]
    )
    with mock.patch.object(RankContext, "check_active"), contextlib.ExitStack() as stack:
        stack.callback((walk := made()).teardown)
        for number in path:
            walk.take(number)
        with pytest.raises(Divergence, match="after its load was given up"):
            walk.take(give_up)


def test_a_trace_may_end_where_the_model_can_do_nothing_more():
    store = sliced("retry")
    start = store.initial[0]
    only = graph.Graph("retry", store.states, [start], [store.edges[store.out[start][0]]])
    assert machine.run(only)["failure"] == ""


@pytest.mark.parametrize("mutant", EXAMPLES)
def test_kvledger_refuses_what_a_wrong_model_does_and_its_twin_follows(mutant):
    good, twin = machine.both(EXAMPLES[mutant])
    assert good
    assert twin == ""


def test_a_twin_of_another_bug_does_not_follow():
    with LEDGER_PATCHES["reset-keeps-keys"]():
        assert machine.refusal(EXAMPLES["no-pins"])


# -- the kept counterexamples


def test_kept_counterexamples_are_those_of_todays_model():
    assert counterexamples.stale() == []


def test_lengths_are_those_that_the_specification_records():
    """Of state properties: for them TLC's counterexample is the shortest one."""
    counts = manifest.counts()
    kept = json.loads(counterexamples.FILE.read_text())
    shortest = [c.name for c in counterexamples.checks() if c.name in kept and not c.temporal]
    assert len(shortest) > 20
    assert {m: len(kept[m]["steps"]) for m in shortest} == {m: counts[m]["trace"] for m in shortest}


@pytest.mark.parametrize("mutant", MADE_ANEW)
def test_tlc_finds_the_kept_counterexample(mutant):
    kept = json.loads(counterexamples.FILE.read_text())[mutant]
    (check,) = (c for c in counterexamples.checks() if c.name == mutant)
    made = counterexamples.make(check)
    assert {k: v for k, v in made.items() if k != "steps"} == {k: v for k, v in kept.items() if k != "steps"}
    text = check.cfg_text()  # TLC prints the fields of a record in an order of its own
    assert counterexamples.read(mutant, made, text) == counterexamples.read(mutant, kept, text)


def test_fingerprint_is_of_what_a_mutant_uses_and_of_nothing_else(tmp_path, monkeypatch):
    monkeypatch.setattr(tlc, "FOLDERS", (tmp_path,))

    def fingerprint(base: str, more: str) -> str:
        module.known.cache_clear()
        (tmp_path / "Base.tla").write_text(f"---- MODULE Base ----\nEXTENDS Naturals\nVARIABLE x\n{base}\n====\n")
        (tmp_path / "More.tla").write_text(f"---- MODULE More ----\nEXTENDS Base\n{more}\n====\n")
        return counterexamples.model_fingerprint("More", "SPECIFICATION Spec\nCONSTANTS\n  A <- B\n")

    try:
        plain = fingerprint("A == 1\nSpec == C(A)\nC(y) ==\n  y + 1", "B == 2")
        assert plain == fingerprint(
            "A==1 (* a (* b *) *)\nSpec == C(A)\nC(y) == \\* c\n  y+1\nUnused == 9", "B == 2\nOther == 3"
        )
        assert plain != fingerprint("A == 1\nSpec == C(A)\nC(y) ==\n  y + 2", "B == 2")
        assert plain != fingerprint("A == 1\nSpec == C(A)\nC(y) ==\n  y + 1", "B == 3")
    finally:
        module.known.cache_clear()


def test_summary_has_a_row_for_each_result():
    slices = [{"name": "x", "states": 2, "edges": 3, "edges_covered": 3, "steps": 4, "refusals": 5, "failure": ""}]
    examples = [{"mutant": "m", "good": "3 Compute: other pins", "twin": "", "ok": True}]
    chosen = {"traces_chosen": slices, "counterexamples": examples}
    page = pages.summary([chosen, {"slices": slices}, {"traces": [{"accepted": False, "events": 7}]}])
    assert "| tours on the model's graph | 1 slices, 2 states, 3 edges | 3 edges covered in 4 steps |" in page
    assert "| traces of the model that Hypothesis chose | 1 slices, 4 actions | divergences: none |" in page
    assert "| counterexamples of wrong models | 1 | 1 refused by kvledger and followed by its twin |" in page
    assert "| event traces of engine runs | 1 traces, 7 events | 0 accepted, 1 rejected |" in page
