"""The core and the inductive model are proved for sets of any finite size, by both solvers."""

import json
import re

import pytest

from conformance.proof import obligations, sany, solvers
from conformance.proof.main import main
from conformance.proof.solvers import SOLVERS
from conformance.proof.world import Arbitrary
from conformance.tla import tlc

pytestmark = [pytest.mark.short, pytest.mark.starts_first]


@pytest.mark.timeout(1200)
def test_both_modules_are_proved_by_both_solvers(capsys, tmp_path):
    """But for what `spec/tools/proofs.toml` leaves to z3."""
    assert main(["--json", str(tmp_path / "result.json")]) == 0
    proved = re.findall(r"^(\w+): .* for sets of any finite size: proved", capsys.readouterr().out, re.M)
    assert proved == ["Pins", "MooncakeStoreInd"]
    results = [r for part in json.loads((tmp_path / "result.json").read_text()) for r in part["results"]]
    both = [r for r in results if r["proved"] == dict.fromkeys(SOLVERS, True)]
    only_z3 = [r for r in results if r["proved"] == {"z3": True}]
    assert both
    assert len(only_z3) == sum(len(proof.only_z3) for proof in obligations.load())
    assert len(both) + len(only_z3) == len(results)


def test_cvc5_counts_the_references_of_a_scheduled_step_with_room_to_spare(monkeypatch):
    """A search that is near its limit passes or fails by chance, because it depends on what the process has proved before."""
    monkeypatch.setattr(solvers, "CVC5_STEPS", solvers.CVC5_STEPS // 3)
    (proof,) = (proof for proof in obligations.load() if proof.module == "MooncakeStoreInd")
    prover = obligations.Prover(sany.read(tlc.find(f"{proof.module}.tla")), proof)
    world = Arbitrary(prover.names)
    schedule = next(part for part in prover.parts() if part.name == "Schedule")
    goal = prover.obligations(schedule, world).goal("IndRefs")
    assert solvers.proves("cvc5", world.axioms(), goal.hypotheses, goal.formula)
