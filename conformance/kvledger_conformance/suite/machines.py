"""The machines: random searches for a broken property. Each run draws an engine, and then moves that are played on it.

A run uses only some of its machine's moves (swarm testing), because with many moves the combination that matters gets rare.
A run is a function of its machine and its seed. `shrinking.py` makes its script short.
"""

import contextlib
import random
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from kvledger_conformance.engine import compat
from kvledger_conformance.properties import Impossible, Violation
from kvledger_conformance.suite import moves, shapes, verdicts, workloads
from kvledger_conformance.suite.driver import driving
from kvledger_conformance.suite.moves import Actions, Move
from kvledger_conformance.suite.shapes import Limits
from kvledger_conformance.suite.targets import Target
from kvledger_conformance.suite.verbs import Driver

MOVES = (3, 6, 9, 14)
"""How many a run makes."""
DRAWS = 6
"""Engines that a run tries. A connector may refuse some, such as those with several cache groups."""
SHAKES = ("fault", "reset", "new_weights", "damage")
"""Actions after which a connector may leave the store alone for a while, and must come back to it."""

REQUESTS = (moves.preempt, moves.abort, moves.take_blocks, moves.abort_any, moves.forget, moves.hit, moves.drain)
SAVES = (moves.hold_saves, moves.release, moves.crowd, moves.preempt)
LOADS = (moves.hit, moves.hold_loads, moves.release, moves.fail_loads, moves.evict, moves.hold_lookups)
FAULTS = (moves.fail_calls, moves.fail_loads, moves.hold_lookups)
LATE = (moves.give_up, moves.pass_time)
RESETS = (moves.reset, moves.new_weights, moves.hold_saves, moves.release)
HANDOVERS = (moves.abort, moves.hold_link, moves.release, moves.delay, moves.resume)
MISHAPS = (moves.fail_link, moves.hinder_notices, moves.outlast_leases, moves.reset)


@dataclass(frozen=True)
class Machine:
    """A run has the first of the `own` moves, and often begins with it. It draws which other moves it has."""

    own: tuple[Move, ...]
    shared: tuple[Move, ...] = REQUESTS
    suits: Callable[[Target], object] = lambda target: not target.pair
    warm: float = 0.4
    """The share of runs that begin with `moves.warm_up`."""
    every: int = 1
    """It runs in one of so many rounds."""

    def shape(self, draw: random.Random, target: Target, limits: Limits, turn: int) -> compat.Shape:
        del turn
        return shapes.draw_small(draw, limits, pair=target.pair)

    def actions(self, draw: random.Random, run: Driver) -> Actions:
        """All of a run, to its end."""
        if draw.random() < self.warm:
            yield from moves.warm_up(draw, run)
        yield from self._moves(draw, run, draw.choice(MOVES))
        yield "finish", {}
        yield from moves.hit(draw, run)
        yield "finish", {}
        is_shaken = any(action["do"] in SHAKES for action in run.script)
        if is_shaken and run.target.longest_call_s is not None and run.engine.peer is None:
            yield "recover", {}
        if not run.engine.plain_objects and "stored-bytes-right" not in run.engine.past:
            yield "read_back", {"brief": True}

    def _moves(self, draw: random.Random, run: Driver, count: int) -> Actions:
        chosen = [*self.own[:1], *(move for move in (*self.own[1:], *self.shared) if draw.random() < 0.5)]
        if self.own and draw.random() < 0.6:
            yield from self.own[0](draw, run)
        for _ in range(count):
            move = draw.choices((moves.arrive, moves.go_on, None), (1, 2, 6 * bool(chosen)))[0] or draw.choice(chosen)
            yield from move(draw, run)


class Hits(Machine):
    """Nothing fails, and nobody gives up. `lost_hits.py` judges what was stored."""

    def shape(self, draw: random.Random, target: Target, limits: Limits, turn: int) -> compat.Shape:
        del turn
        return shapes.draw_small(draw, limits, pair=target.pair, roomy=True)

    def actions(self, draw: random.Random, run: Driver) -> Actions:
        yield "add", {"name": "first", "blocks": "uvwx", "tail": 1, "tokens": 1}  # shows whether the store has room
        yield "finish", {}
        yield from self._moves(draw, run, draw.choice((2, 3, 5)))
        yield "count_hits", {}


class Whole(Machine):
    """A busy engine as users run it: any model family, ranks and KV heads, mostly default settings, and realistic times.

    Clients come before the faults and after them. `expectations.py` checks their hits and waits.
    """

    def shape(self, draw: random.Random, target: Target, limits: Limits, turn: int) -> compat.Shape:
        return workloads.draw_shape(draw, target.variants, limits.reuse_ids, turn=turn)

    def actions(self, draw: random.Random, run: Driver) -> Actions:
        for action, arguments in self._story(draw, run):
            if action == "forget" and run.forgets_by_traffic:
                # On a busy engine, that traffic takes too long in a pool of this size.
                yield "steps", {"count": workloads.HANG_STEPS}
                if run.busy or run.world.moving():
                    continue
            yield action, arguments

    def _story(self, draw: random.Random, run: Driver) -> Actions:
        yield from workloads.clients(draw, run.engine, workloads.FIRST_REQUESTS)
        if draw.random() < 0.5:
            yield from workloads.hang_under_load(draw, run)
        yield from self._moves(draw, run, draw.choice(MOVES[:3]))
        yield "calm", {}
        yield "forget", {}
        yield from workloads.clients(draw, run.engine, workloads.LAST_REQUESTS)
        yield "finish", {}


def _is_pair(target: Target) -> bool:
    return target.pair


def _has_faults(target: Target) -> bool:
    return not target.pair and (target.uses_store or target.intercepts)


MACHINES: dict[str, Machine] = {
    "stores": Machine(SAVES),
    "loads": Machine(LOADS, warm=1.0),
    "faults": Machine(FAULTS, suits=_has_faults, every=2),
    "late": Machine(LATE, suits=lambda target: target.uses_store and not target.pair, warm=1.0, every=2),
    "resets": Machine(RESETS),
    "damage": Machine((moves.damage, *LOADS[1:3]), suits=lambda target: target.damages, warm=1.0, every=2),
    "everything": Machine((*SAVES, *LOADS, *FAULTS, *LATE, *RESETS)),
    "hits": Hits((), (moves.preempt_calmly, moves.preempt_calmly), every=2),
    "whole": Whole(
        (workloads.some_clients, workloads.hang_under_load, *SAVES[:2], *LOADS, *FAULTS, *LATE, *RESETS), every=24
    ),
    "handovers": Machine(HANDOVERS, suits=_is_pair, warm=0.7, every=2),
    "mishaps": Machine((*MISHAPS, *HANDOVERS), suits=_is_pair, warm=0.5),
    "leases": Machine((moves.strand, moves.outlast_leases, *HANDOVERS), MISHAPS, suits=_is_pair, warm=0.7, every=3),
    "beside": Machine(
        (*SAVES[:2], *LOADS, *FAULTS, *HANDOVERS),
        suits=lambda target: target.pair and (target.uses_store or target.intercepts),
        warm=0.8,
        every=2,
    ),
}


@dataclass
class Tally:
    """What a machine did, for the report: floors on it keep a search from passing because nothing happens."""

    actions: Counter[str] = field(default_factory=Counter)
    impossible: Counter[str] = field(default_factory=Counter)
    runs: int = 0
    seen: Counter[str] = field(default_factory=Counter)
    left_out: Counter[str] = field(default_factory=Counter)
    """Drawn engines in which the connector does not start, by reason."""
    of_vllm: list[Violation] = field(default_factory=list)
    """Breaches that are vLLM's fault. Each has ended its run."""


@dataclass
class Search:
    """One of the `MACHINES` against one target."""

    name: str
    target: Target
    limits: Limits = field(default_factory=Limits)
    tally: Tally = field(default_factory=Tally)

    def run(self, seed: int, past: frozenset[str] = frozenset()) -> Violation | None:
        """One run; its violation, if the connector is to blame. `past`: properties to look past. Raises SuiteError."""
        draw, machine = random.Random(f"{self.name} {seed}"), MACHINES[self.name]
        try:
            with self._engine(draw, seed, past) as run:
                if run is not None:
                    self.tally.runs += 1
                    self._play(run, machine.actions(draw, run))
        except Violation as violation:
            if not self.target.excuses(violation):
                return violation
            self.tally.of_vllm.append(violation)
        return None

    def first(self, runs: int, seed: int = 0) -> Violation | None:
        """The first violation within so many of this machine's runs."""
        every = MACHINES[self.name].every
        return next(filter(None, (self.run(one * every) for one in range(seed, seed + runs))), None)

    @contextlib.contextmanager
    def _engine(self, draw: random.Random, seed: int, past: frozenset[str]) -> Iterator[Driver | None]:
        """A driver on the first drawn engine in which the connector starts."""
        with contextlib.ExitStack() as stack:
            run = None
            machine = MACHINES[self.name]
            for attempt in range(DRAWS):
                shape = machine.shape(draw, self.target, self.limits, seed // machine.every + attempt)
                try:
                    run = stack.enter_context(driving(self.target, shape, past))
                    break
                except Exception as error:
                    verdict = verdicts.failed(error)
                    if verdict.is_error or verdict.violation is not None:
                        raise
                    self.tally.left_out[verdict.why] += 1
            yield run

    def _play(self, run: Driver, actions: Actions) -> None:
        had_late_copy = False
        for action, arguments in actions:
            try:
                run.do(action, **arguments)
                self.tally.actions[action] += 1
            except Impossible:
                self.tally.impossible[action] += 1
            had_late_copy |= bool(run.world.late())  # such a copy may land before the run ends
        self.tally.seen += Counter({**_seen_in(run), "late copy": int(had_late_copy)})


def _seen_in(run: Driver) -> dict[str, int]:
    engine, world = run.engine, run.world
    facts = {
        "preemption": any(request.num_preemptions for one in run.engines for _, request in one.all_requests()),
        "load": engine.attempts,
        "id reused": engine.ended,
        "call held": world.reached,
        "store": any(transfer.operation == "put" for transfer in world.transfers),
        "damaged object read": world.damage_was_read,
        "weights changed": engine.weights,
        "written after it was freed": engine.writes_to_free,
        "hits counted": run.hits,
        "long wait": run.expected.longest_wait_s > 1,
    }
    seen = {name: 1 for name, true in facts.items() if true} | dict.fromkeys(workloads.traits(engine.shape), 1)
    return seen | {"expected hit": run.expected.hits}
