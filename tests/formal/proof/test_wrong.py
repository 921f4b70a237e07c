"""Every wrong version of the inductive model is refused where one expects it, and a finite instance has a step that shows why.

SANY reads all of them at once, as further definitions; each is then put in the place of the right one.
"""

import re
import tomllib
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache, cached_property
from pathlib import Path

import pytest

from conformance.proof import instance, obligations, sany, solvers
from conformance.proof.instance import Counterexample
from conformance.proof.obligations import Part, Prover
from conformance.proof.syntax import Module
from conformance.proof.world import Arbitrary
from conformance.tla import module as tla
from conformance.tla import tlc

pytestmark = pytest.mark.starts_first

WRONG = {w["name"]: w for w in tomllib.loads((Path(__file__).parent / "wrong.toml").read_text())["wrong"]}
(PROOF,) = (proof for proof in obligations.load() if proof.module == "MooncakeStoreInd")
SOURCE = tlc.find(f"{PROOF.module}.tla").read_text()
SIZES = (1, 2, 3)
BROKEN_RULES = ("start-without-verdict", "mark-survives-allocation", "base-not-checked")
"""CI tries these wrong versions at each change, and the others nightly."""


def changed(name: str) -> tuple[str, str]:
    """The definition that a wrong version changes, and its text then."""
    old, new = WRONG[name]["old"], WRONG[name]["new"]
    ((operator, text),) = [(operator, text) for operator, _, text in tla.definitions(SOURCE) if old in text]
    assert text.count(old) == 1
    return operator, text.replace(old, new)


@pytest.fixture(scope="module")
def everything(tmp_path_factory) -> Module:
    """The module with the wrong definitions behind the right ones, as `Wrong0_Schedule` and so on."""
    added = [f"Wrong{i}_{changed(name)[1]}" for i, name in enumerate(WRONG)]
    file = tmp_path_factory.mktemp("wrong") / f"{PROOF.module}.tla"
    end = SOURCE.rindex("====")
    file.write_text(SOURCE[:end].rstrip("=") + "\n".join(added) + "\n" + SOURCE[end:])
    return sany.read(file)


def version(everything: Module, name: str) -> Module:
    """The module with one wrong definition in the place of the right one."""
    operator, number = changed(name)[0], list(WRONG).index(name)
    right, wrong = everything.named[operator], everything.named[f"Wrong{number}_{operator}"]
    return replace(everything, definitions=everything.definitions | {right: everything.definitions[wrong]})


@dataclass(frozen=True)
class Broken:
    """The obligation that must fail."""

    prover: Prover
    part: Part
    goal: str

    def proved(self) -> bool:
        """Whether z3 proves it; what is right is proved with far fewer steps."""
        world = Arbitrary(self.prover.names)
        goal = self.prover.obligations(self.part, world).goal(self.goal)
        return solvers.proves("z3", world.axioms(), goal.hypotheses, goal.formula)

    @cached_property
    def shown(self) -> Counterexample | None:
        """A step that breaks it."""
        tried = (instance.counterexample(self.prover, self.part, self.goal, size) for size in SIZES)
        return next(filter(None, tried), None)


@pytest.fixture(scope="module")
def broken(everything: Module) -> Callable[[str], Broken]:
    """What a wrong version must break; looked for once."""

    @cache
    def find(name: str) -> Broken:
        prover = Prover(version(everything, name), PROOF)
        part, goal = WRONG[name]["breaks"].split(": ")
        return Broken(prover, next(p for p in prover.parts() if p.name == part and p.kind != "meaning"), goal)

    return find


def assert_refused(broken, name, monkeypatch):
    monkeypatch.setattr(solvers, "Z3_STEPS", 1_000_000)
    monkeypatch.setattr(solvers, "SEEDS", (0,))
    wrong = broken(name)
    assert not wrong.proved()
    assert wrong.shown


@pytest.mark.short
@pytest.mark.parametrize("name", BROKEN_RULES)
def test_the_proof_needs_each_rule_of_confirmation(broken, name, monkeypatch):
    assert_refused(broken, name, monkeypatch)


@pytest.mark.parametrize("name", [name for name in WRONG if name not in BROKEN_RULES])
def test_a_wrong_version_is_refused_and_a_finite_instance_shows_why(broken, name, monkeypatch):
    assert_refused(broken, name, monkeypatch)


def test_the_page_tells_where_the_induction_breaks_without_each_conjunct():
    rows = re.findall(r"^\| `(Ind\w+)` \| `(\w+)`: `(\w+)` \|", (tlc.SPEC / "PROOF.md").read_text(), re.M)
    left_out = {n.removeprefix("without-"): w["breaks"] for n, w in WRONG.items() if n.startswith("without-")}
    assert {conjunct: f"{part}: {goal}" for conjunct, part, goal in rows} == left_out


def state(values: dict[str, str], variables: list[str], prime: str = "") -> str:
    return "".join(f"  /\\ {name}{prime} = {values[name]}\n" for name in variables)


def replay(name: str, found: Counterexample, module: Module, goal: str, folder: Path) -> tlc.Run:
    """TLC, on the one step that was found: it must be a step of the wrong module, and break the conjunct."""
    listed = {constant: re.findall(r"\w+", found.before[constant]) for constant in module.constants}
    members = sorted({member for names in listed.values() for member in names})
    (folder / f"{PROOF.module}.tla").write_text(SOURCE.replace(WRONG[name]["old"], WRONG[name]["new"]))
    (folder / "Replay.tla").write_text(
        f"---- MODULE Replay ----\nEXTENDS {PROOF.module}, TLC\nCONSTANTS {', '.join(members)}\n"
        + "".join(f"set_{c} == {{{', '.join(names)}}}\n" for c, names in listed.items())
        + f"Before ==\n{state(found.before, module.variables)}"
        + f"Step ==\n{state(found.after, module.variables, prime=chr(39))}  /\\ {PROOF.next}\n====\n"
    )
    cfg = f"INIT Before\nNEXT Step\nINVARIANT {goal}\nCONSTANTS\n"
    cfg += "".join(f"  {m} = {m}\n" for m in members) + "".join(f"  {c} <- set_{c}\n" for c in listed)
    scratch = folder / "tlc"
    scratch.mkdir()
    output, code = tlc.launch(folder / "Replay.tla", cfg, scratch, timeout_s=60, short=True)
    return tlc.read(output, code)


@pytest.mark.parametrize("name", [name for name, wrong in WRONG.items() if wrong.get("tlc")])
def test_tlc_takes_the_step_that_a_finite_instance_shows(everything, broken, name, tmp_path):
    wrong = broken(name)
    found = wrong.shown
    assert found is not None
    run = replay(name, found, everything, wrong.goal, tmp_path)
    assert (run.result, run.property, len(run.trace)) == ("invariant", wrong.goal, 2), run.output
