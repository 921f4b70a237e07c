"""Finite instances: at most n members per constant set, everything counted. What fails there is shown as a state and a step."""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, field

import z3

from conformance.proof.obligations import Obligations, Part, Prover
from conformance.proof.translate import Translator
from conformance.proof.values import Function, Set, Value, atoms, unflat
from conformance.proof.world import Finite

TIMEOUT_MS = 120_000


@dataclass(frozen=True, slots=True)
class Counterexample:
    """A state (or an initial one), and a step from it, as text by name; `why` in words."""

    size: int
    choices: dict[str, str]
    before: dict[str, str]
    after: dict[str, str] = field(default_factory=dict)
    why: str = ""

    def lines(self) -> Iterator[str]:
        """The state, and of the step what it changes."""
        yield f"with at most {self.size} of each:"
        for name, shown in self.before.items():
            changed = self.after.get(name, shown)
            yield f"  {name} = {shown}" + (f"  ->  {changed}" if changed != shown else "")
        if self.choices:
            yield "  chosen: " + ", ".join(f"{name} = {shown}" for name, shown in self.choices.items())
        if self.why:
            yield f"  {self.why}"


class _Reader:
    """Reads values out of a model of the solver's, as TLC writes them."""

    def __init__(self, world: Finite, model: z3.ModelRef) -> None:
        self.world = world
        self.model = model

    def show(self, value: Value) -> str:
        match value:
            case tuple():
                return f"<<{', '.join(map(self.show, value))}>>"
            case Set():
                return "{" + ", ".join(self.show(x) for x in self._members(value)) + "}"
            case Function():
                pairs = [f"{self.show(x)} :> {self.show(value.at(x))}" for x in self._members(value.domain)]
                return f"({' @@ '.join(pairs)})" if pairs else "<<>>"
        found = str(self.model.eval(value, model_completion=True))
        return self.world.labels.get(found, found)

    def holds(self, formula: z3.BoolRef) -> bool:
        return bool(z3.is_true(self.model.eval(formula, model_completion=True)))

    def state(self, t: Translator, primed: bool) -> dict[str, str]:
        return {name: self.show(t.variables[name, primed]) for name in t.module.variables}

    def _members(self, of: Set) -> Iterator[Value]:
        for terms in itertools.product(*(self.world.all(self.world.sort(atom)) for atom in atoms(of.member))):
            if self.holds(of.has(value := unflat(of.member, terms))):
                yield value


def _solve(made: Obligations, *formulas: z3.BoolRef) -> z3.ModelRef | None:
    """A model of formulas in a finite world, or None if there is none.

    Raises:
        TimeoutError: neither was found in time.
    """
    solver = z3.SolverFor("ALL")
    solver.set("timeout", TIMEOUT_MS)
    solver.add(*formulas)
    answer = solver.check()
    if answer == z3.unknown:
        raise TimeoutError(
            f"{made.part.name}: no answer for a finite instance within {TIMEOUT_MS // 1000} s ({solver.reason_unknown()})"
        )
    return solver.model() if answer == z3.sat else None


def counterexample(prover: Prover, part: Part, goal: str, size: int) -> Counterexample | None:
    """A step that breaks the goal of this name, with at most `size` members per set, or None if there is none.

    Raises:
        TimeoutError: neither was found in time.
    """
    world = Finite(prover.names, size)
    made = prover.obligations(part, world)
    wanted, t = made.goal(goal), made.translator
    model = _solve(made, *wanted.hypotheses, z3.Not(wanted.formula))
    if model is None:
        return None
    reader = _Reader(world, model)
    choices = {name: reader.show(value) for name, value in made.choices.items()}
    before = {name: reader.show(t.constant(name)) for name in prover.names.sets} | reader.state(t, primed=False)
    after = reader.state(t, primed=True) if part.action and not wanted.needs else {}
    why = next((f"{need.place}: {need.what}" for need in wanted.needs if not reader.holds(need.formula)), "")
    return Counterexample(size, choices, before, after, why)


def possible(prover: Prover, part: Part, size: int) -> bool:
    """Whether the hypotheses of a part allow a step (or an initial state). If not, its obligations say nothing.

    Raises:
        TimeoutError: there was no answer in time.
    """
    made = prover.obligations(part, Finite(prover.names, size))
    return _solve(made, *made.hypotheses) is not None
