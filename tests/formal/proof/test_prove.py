"""The core and the inductive model are proved for sets of any finite size, by both solvers."""

import json
import re

import pytest

from conformance.proof import check, obligations, sany, solvers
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


def first_query(prover, part, options):
    world = Arbitrary(prover.names)
    goal = prover.obligations(part, world).goals[0]
    return solvers.query(world.axioms(), goal.hypotheses, goal.formula).to_smt2()


def test_a_query_does_not_depend_on_how_the_parts_are_shared_among_processes(monkeypatch):
    """Otherwise the machine's load decides whether a search ends within its limit."""
    monkeypatch.setattr(check, "check_part", first_query)
    (proof,) = (proof for proof in obligations.load() if proof.module == "Pins")
    module = sany.read(tlc.find("Pins.tla"))
    alone, shared = (list(check.check(proof, module, check.Options(), jobs)) for jobs in (1, 3))
    assert all("(check-sat)" in query for query in alone)
    assert [one == other for one, other in zip(alone, shared, strict=True)] == [True] * len(alone)
