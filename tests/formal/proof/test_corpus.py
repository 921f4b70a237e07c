"""Each construct that is understood, by small formulas with known answers; what is not understood is refused by place."""

from pathlib import Path

import pytest

from conformance.proof import check, instance, sany, solvers
from conformance.proof.obligations import MEANING, Part, Proof, Prover
from conformance.proof.syntax import Module, Refused
from conformance.proof.world import Arbitrary

MODULES = Path(__file__).parent / "modules"


def names(module: str, *kinds: str) -> list[str]:
    """The operators of a module whose names begin so."""
    words = (MODULES / f"{module}.tla").read_text().split()
    return list(dict.fromkeys(word.split("(")[0] for word in words if word.startswith(tuple(f"{kind}_" for kind in kinds))
                              and not word.endswith("…")))  # fmt: skip


@pytest.fixture(autouse=True)
def short_limits(monkeypatch):
    """What is true here is found at once; what is false is to be given up soon."""
    monkeypatch.setattr(solvers, "Z3_STEPS", 300_000)
    monkeypatch.setattr(solvers, "SEEDS", (0,))
    monkeypatch.setattr(solvers, "CVC5_STEPS", 30_000)


@pytest.fixture(scope="module")
def corpus() -> Module:
    return sany.read(MODULES / "Corpus.tla")


@pytest.fixture(scope="module")
def steps() -> Module:
    return sany.read(MODULES / "Steps.tla")


def of_formula(module: Module, name: str) -> Prover:
    return Prover(module, Proof(module.name, "Init", "Next", "Inv", (name,)))


def answers(prover: Prover, solver: str) -> dict[str, bool]:
    """Which of a property's obligations a solver proves."""
    world = Arbitrary(prover.names)
    made = prover.obligations(Part("implied", "Inv"), world)
    return {goal.name: solvers.proves(solver, world.axioms(), goal.hypotheses, goal.formula) for goal in made.goals}


def broken(prover: Prover, goal: str, size: int = 2) -> instance.Counterexample | None:
    return instance.counterexample(prover, Part("implied", "Inv"), goal, size)


@pytest.mark.parametrize("solver", ["z3", "cvc5"])
@pytest.mark.parametrize("name", names("Corpus", "True"))
def test_what_is_true_is_proved(corpus, name, solver):
    assert answers(of_formula(corpus, name), solver) == {MEANING: True, name: True}


@pytest.mark.parametrize("name", names("Corpus", "True"))
def test_what_is_true_holds_in_finite_instances(corpus, name):
    prover = of_formula(corpus, name)
    assert [broken(prover, goal, size) for goal in (MEANING, name) for size in (1, 2)] == [None] * 4


@pytest.mark.parametrize("name", names("Corpus", "False"))
def test_what_is_false_is_not_proved_and_has_a_counterexample(corpus, name):
    prover = of_formula(corpus, name)
    assert answers(prover, "z3") == {MEANING: True, name: False}
    assert not answers(prover, "cvc5")[name]
    assert broken(prover, MEANING) is None
    assert any(broken(prover, name, size) for size in (1, 2, 3))


@pytest.mark.parametrize("name", names("Corpus", "Nonsense"))
def test_what_means_nothing_is_not_proved_to_mean_something(corpus, name):
    prover = of_formula(corpus, name)
    assert not answers(prover, "z3")[MEANING]
    assert not answers(prover, "cvc5")[MEANING]
    found = broken(prover, MEANING)
    assert found is not None
    assert "Corpus.tla line" in found.why


@pytest.mark.parametrize("name", names("Corpus", "Refused"))
def test_what_is_not_understood_is_refused_by_place(corpus, name):
    line = next(
        i for i, text in enumerate((MODULES / "Corpus.tla").read_text().splitlines(), 1) if text.startswith(name)
    )
    with pytest.raises(Refused, match=rf"^Corpus\.tla line {line}, column \d+: "):
        answers(of_formula(corpus, name), "z3")


def of_step(module: Module, name: str) -> check.Report:
    prover = Prover(module, Proof(module.name, "Init", name, "Inv", ()))
    return check.check_part(prover, prover.parts()[3], check.Options(("z3", "cvc5"), (2,)))


@pytest.mark.parametrize("name", names("Steps", "Keeps"))
def test_a_step_that_keeps_the_invariant_is_proved(steps, name):
    assert of_step(steps, name).ok


@pytest.mark.parametrize("name", names("Steps", "Breaks"))
def test_a_step_that_breaks_the_invariant_is_shown(steps, name):
    report = of_step(steps, name)
    assert report.possible
    assert report.failed
    assert all(result.counterexample for result in report.failed)


@pytest.mark.parametrize("name", names("Steps", "Open"))
def test_a_step_that_leaves_a_variable_open_is_refused(steps, name):
    with pytest.raises(Refused, match=r"leaves open what [fm]' is"):
        of_step(steps, name)


@pytest.mark.parametrize("name", names("Steps", "Never"))
def test_a_step_that_cannot_be_taken_does_not_count_as_proved(steps, name):
    report = of_step(steps, name)
    assert not report.failed
    assert not report.possible
    assert not report.ok
