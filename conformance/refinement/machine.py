"""A Hypothesis state machine whose rules are the model's actions: `MooncakeLedgerConnector` must follow the model's traces.

TLC's state graph of a slice says which actions are possible, and which state each leads to. Hypothesis chooses among them.
Before that, each kind of action is taken once on its shortest trace.
If the connector does something else, Hypothesis shrinks the trace. The counterexamples of the wrong models are traces, too.
They are replayed on the ledgers alone, because real threads cannot take every step of a wrong model.
"""

import contextlib
import dataclasses
import textwrap
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

from hypothesis import HealthCheck, Phase, Verbosity, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from conformance.model.story import NARRATORS, WORDS
from conformance.refinement import tour
from conformance.refinement.adapter import LedgerAdapter
from conformance.refinement.connector_adapter import ConnectorAdapter, can_take
from conformance.refinement.core import Adapter
from conformance.refinement.counterexamples import Counterexample
from conformance.refinement.state import KeyEpoch, answers, differences, epoch_of_key, forget_views
from conformance.refinement.twins.in_adapter import LEDGER_PATCHES
from conformance.refinement.world import Bounds, Divergence, State
from conformance.tla.graph import Graph, reached
from scripts import selection

TRACES = {"dev": 25, "ci": 100, "nightly": 2000}
"""How many are tried in each slice, by profile."""
FURTHER = 25
"""Most actions of a trace behind the edge that it aims at first."""
SHORTER = 100
"""Most traces that `_shortest` tries."""
Wrong = Callable[[Adapter, State], list[str]]
"""What differs from the model in a state."""


def any_difference(adapter: Adapter, state: State) -> list[str]:
    """The usual `Wrong`: the connector's whole state, and its answers to vLLM."""
    return [*differences(adapter, state), *answers(adapter, state)]


class Trace:
    """kvledger on a trace of the model, from the initial state `start` on."""

    def __init__(self, adapter: Adapter, start: State, wrong: Wrong) -> None:
        self.adapter = adapter
        self._wrong = wrong
        self.steps = [("", start)]

    def step(self, action: str, after: State) -> str:
        """Perform the next action, which leads the model to the state `after`; says what goes wrong, if anything does."""
        before = self.steps[-1][1]
        self.steps.append((action, after))
        try:
            self.adapter.do(action, before, after)
        except Divergence as refusal:
            return str(refusal)
        return next(iter(self._wrong(self.adapter, after)), "")

    def follow(self, steps: Iterable[tuple[str, State]]) -> str:
        """`step` until something goes wrong; says what."""
        return next(filter(None, (self.step(action, after) for action, after in steps)), "")

    def told(self) -> str:
        """The trace, an action a line, each with what it changes in the model."""
        lines = []
        for number, (_, before) in enumerate(self.steps[:-1], 1):
            action, after = self.steps[number]
            changes = "; ".join(change for tell in NARRATORS for change in tell(before, after))
            text = f"{number:3}  {action:17} {changes or WORDS['told'].get(action, '')}"
            lines.append(textwrap.fill(text, 132, subsequent_indent=" " * 23))
        return "\n".join(lines)


def both(example: Counterexample) -> tuple[str, str]:
    """`refusal` of kvledger, which must say something, and of its twin, which must not."""
    good = refusal(example)
    with LEDGER_PATCHES[example.mutant]():
        return good, refusal(example)


def refusal(example: Counterexample) -> str:
    """Where kvledger leaves the trace of a wrong model, and why; nothing if it follows to the end."""
    key_epoch: KeyEpoch = (lambda _: 0) if "KeyWithoutEpoch" in example.replaces else epoch_of_key
    start = example.steps[0][1]
    ledgers = LedgerAdapter(start, Bounds.read(example.cfg_text))
    # These mutants are not about marks, and `load-over-a-hit` removes a mark without an allocation.
    trace = Trace(ledgers, start, lambda adapter, state: differences(adapter, state, key_epoch, marks=False))
    wrong = trace.follow(example.steps[1:])
    lies = any(
        name.startswith("HasPending") for name in example.replaces.values()
    )  # to core, which is no step of the trace
    if lies and not wrong and not answers(trace.adapter, example.steps[-1][1]):
        wrong = "kvledger's answers to core are the right ones"
    return f"{len(trace.steps) - 1} {trace.steps[-1][0]}: {wrong}" if wrong else ""


class Machine(RuleBasedStateMachine):
    """A walk through a graph. `machine_for` adds the graph, and a rule for each of its actions."""

    graph: Graph
    wrong: Wrong
    paths: dict[str, tuple[int, ...]]
    """The shortest way to each state, as numbers of edges; the nearest state first."""
    last: Trace
    """Of the last run, which is the shortest one if any has failed."""
    taken: Counter[str]
    """Actions of all runs."""

    def __init__(self) -> None:
        super().__init__()
        self._open = contextlib.ExitStack()
        self.at = self.graph.initial[0]
        self.trace = type(self).last = self._open.enter_context(_trace(type(self)))

    def teardown(self) -> None:
        """End the connector's threads."""
        self._open.close()

    @precondition(lambda machine: not machine.graph.out[machine.at])
    @rule()
    def over(self) -> None:
        """The model can do nothing more here."""

    def edges(self, action: str) -> list[int]:
        """The edges of an action from here."""
        return [number for number in self.graph.out[self.at] if self.graph.edges[number][1] == action]

    def take(self, number: int) -> None:
        """One edge."""
        _, action, self.at = self.graph.edges[number]
        self.taken[action] += 1
        if wrong := self.trace.step(action, self.graph.state(self.at)):
            raise Divergence(wrong)


@contextlib.contextmanager
def _trace(machine: type[Machine]) -> Iterator[Trace]:
    graph = machine.graph
    start = graph.state(graph.initial[0])
    with contextlib.closing(ConnectorAdapter(start, tour.bounds(graph.name))) as connector:
        yield Trace(connector, start, machine.wrong)


def for_real_ranks(graph: Graph) -> Graph:
    """The part of a graph that the connector can be led through, the nearest edges first."""
    kept = list[tuple[str, str, str]]()

    def after(state: str) -> list[str]:
        edges = [graph.edges[number] for number in graph.out[state]]
        edges = [(s, action, t) for s, action, t in edges if can_take(action, graph.state(s), graph.state(t))]
        kept.extend(edges)
        return [target for _, _, target in edges]

    states = reached(graph.initial[:1], after)
    return dataclasses.replace(graph, states={state: graph.states[state] for state in states}, edges=kept)


def machine_for(graph: Graph, wrong: Wrong = any_difference) -> type[Machine]:
    """The machine of a graph from `for_real_ranks`."""
    paths: dict[str, tuple[int, ...]] = {}
    for state, entered in tour.tree(graph).items():
        paths[state] = () if entered is None else (*paths[graph.edges[entered][0]], entered)
    by_action = defaultdict[str, list[int]](list)
    for number, (_, action, _) in enumerate(graph.edges):
        by_action[action].append(number)

    @initialize(edge=st.one_of([st.sampled_from(edges) for edges in by_action.values()]))
    def aim(machine: Machine, edge: int) -> None:
        """Go to any edge of any action first. Chance alone seldom gets a job through two ranks."""
        for number in (*paths[graph.edges[edge][0]], edge):
            machine.take(number)

    most = max(Counter((source, action) for source, action, _ in graph.edges).values())
    rules = {action: _rule(action, most) for action in by_action}
    known = {"graph": graph, "wrong": staticmethod(wrong), "paths": paths, "taken": Counter()}
    return type("Machine", (Machine,), {**known, "aim": aim, **rules})


def _rule(action: str, most: int) -> Any:
    def take(machine: Machine, choice: int) -> None:
        edges = machine.edges(action)
        machine.take(edges[choice % len(edges)])

    take.__name__ = action
    possible = precondition(lambda machine: bool(machine.edges(action)))
    return possible(rule(choice=st.integers(0, most - 1))(take))


def _kinds(before: State, action: str, after: State) -> Iterator[tuple[object, ...]]:
    """What is special about an edge: what its action does to the marks, and in which situation each job ends."""
    marks = zip(before["mark"], after["mark"], strict=True)
    changes = [(old["state"], old["step"], new["state"]) for old, new in marks if old["state"] != new["state"]]
    yield action, *sorted(changes)
    for j, (job, old, new) in enumerate(zip(before["job"], before["ledger"], after["ledger"], strict=True)):
        if (old["state"], new["state"]) == ("live", "done"):
            r = job["request"] - 1
            has_failed = bool(old["bad"]) or any(lives[j]["bad"] for lives in before["rankJob"])
            has_successor = before["tracker"][r]["generation"] not in (0, job["generation"])
            yield job["generation"], has_failed, has_successor, before["status"][r]


def _take_each_kind(machine: type[Machine]) -> None:
    """Go to the nearest edge of each kind, because chance could miss a rare one."""
    graph = machine.graph
    nearest: dict[object, tuple[int, ...]] = {}
    for number, (source, action, target) in enumerate(graph.edges):
        for kind in _kinds(graph.state(source), action, graph.state(target)):
            nearest.setdefault(kind, (*machine.paths[source], number))
    for path in dict.fromkeys(nearest.values()):
        walk = machine()
        try:
            for number in path:
                walk.take(number)
        finally:
            walk.teardown()


def _shortest(machine: type[Machine]) -> tuple[Trace, str]:
    """A shorter trace that ends with the same action as the last run and goes wrong, too; else the last run.

    Hypothesis leaves out single actions, but not a few that only make sense together.
    """
    graph, found = machine.graph, machine.last
    paths = (
        (*machine.paths[source], last)
        for last, (source, action, _) in enumerate(graph.edges)
        if action == found.steps[-1][0] and len(machine.paths[source]) + 2 < len(found.steps)
    )
    for path in islice(paths, SHORTER):
        edges = [graph.edges[number] for number in path]
        with _trace(machine) as trace:
            if wrong := trace.follow((action, graph.state(target)) for _, action, target in edges):
                return trace, wrong
    return found, ""


def run(graph: Graph, profile: str = "dev", wrong: Wrong = any_difference) -> dict[str, Any]:
    """Let Hypothesis look for a trace that the connector does not follow; `failure` tells the shortest that it found."""
    machine, failure = machine_for(for_real_ranks(graph), wrong), ""
    options = settings(
        max_examples=TRACES[profile], stateful_step_count=FURTHER, derandomize=True, deadline=None, database=None,
        print_blob=False, report_multiple_bugs=False, verbosity=Verbosity.quiet, suppress_health_check=list(HealthCheck),
        phases=(Phase.generate, Phase.shrink),
    )  # fmt: skip
    try:
        _take_each_kind(machine)
        run_state_machine_as_test(seed(selection.seed())(machine) if selection.seed() else machine, settings=options)
    except Divergence as divergence:
        failure = str(divergence)
    except Exception as error:
        if hasattr(machine, "last"):
            error.add_note(machine.last.told())
        raise
    finally:
        forget_views()
    if failure:
        trace, shorter = _shortest(machine)
        failure = f"{trace.told()}\n  => {shorter or failure}"
    return {
        "name": graph.name, "edges": len(graph.edges), "edges_allowed": len(machine.graph.edges),
        "steps": machine.taken.total(), "actions": dict(machine.taken), "failure": failure,
    }  # fmt: skip
