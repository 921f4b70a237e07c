"""Making a script that breaks a property as short and plain as it gets: delta debugging over actions and arguments.

It works on recorded scripts, so it serves scenarios and machines alike. Every attempt is one run of an engine without a
model. A machine's engine is made plain, too, so that a story names only the traits that its bug needs.
"""

import dataclasses
import functools
import time
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from kvledger_conformance.engine import compat
from kvledger_conformance.properties import Violation
from kvledger_conformance.suite import targets
from kvledger_conformance.suite.driver import replay
from kvledger_conformance.suite.recorder import Script

Candidate = tuple[compat.Shape, Script]
PLAIN: tuple[dict[str, Any], ...] = (
    {"depth": 1},
    {"windows": (), "unit": 0, "window_heads": 0},
    {"ranks": 1},
    {"latent": False},
    {"draft": False},
    {"policy": "fcfs"},
    {"prefix_caching": True},
    {"load_failures": "recompute"},
    {"role": "kv_both"},  # a pair puts its own role back
)


def shrink(
    target: targets.Target,
    shape: compat.Shape,
    script: Script,
    name: str,
    *,
    past: frozenset[str] = frozenset(),
    budget_s: float = 30.0,
    plain_engine: bool = False,
) -> tuple[Script, Violation]:
    """A shorter script that still breaks `name`, and its violation, whose shape may be plainer if `plain_engine` is set.

    Raises:
        ValueError: the script does not break this property when it is run again.
    """
    deadline = time.monotonic() + budget_s

    def breaks(engine: compat.Shape, candidate: Script) -> Violation | None:
        try:
            found = replay(target, engine, candidate, past=past)
        except Exception:  # noqa: BLE001 - also a connector that does not start in a plainer engine
            return None
        return found if found is not None and found.name == name and not target.excuses(found) else None

    best = breaks(shape, script)
    if best is None:
        raise ValueError(f"run again, the script does not break {name}")
    progress = True
    while progress and time.monotonic() < deadline:
        progress, size = False, max(1, len(best.script) // 2)
        for change in _changes(size, plain_engine=plain_engine):
            place = 0
            # A candidate that works changes the script, so the same place is tried again.
            while time.monotonic() < deadline and (candidate := next(islice(change(best), place, None), None)):
                found = breaks(*candidate)
                if (
                    found is not None
                    and (found.shape, found.script) != (best.shape, best.script)
                    and len(found.script) <= len(best.script)
                ):
                    best, progress = found, True
                else:
                    place += 1
    return best.script, best


def _changes(size: int, *, plain_engine: bool) -> Iterator[Callable[[Violation], Iterator[Candidate]]]:
    """Kinds of change, most promising first: halves left out, single actions left out, a plain engine, simpler arguments."""
    while size >= 1:
        yield functools.partial(_without, size)
        size //= 2
    if plain_engine:
        yield _plainer
    yield _with_simpler_action


def _without(size: int, found: Violation) -> Iterator[Candidate]:
    for start in range(0, len(found.script), size):
        yield found.shape, found.script[:start] + found.script[start + size :]


def _plainer(found: Violation) -> Iterator[Candidate]:
    for fields in PLAIN:
        if (shape := dataclasses.replace(found.shape, **fields)) != found.shape:
            yield shape, found.script


def _with_simpler_action(found: Violation) -> Iterator[Candidate]:
    for i, action in enumerate(found.script):
        for simpler in _simpler(action):
            yield found.shape, [*found.script[:i], simpler, *found.script[i + 1 :]]


def _simpler(action: dict[str, Any]) -> Iterator[dict[str, Any]]:
    if action["do"] == "steps":
        yield {"do": "step"}
    for key, value in action.items():
        if key in ("tokens", "tail", "count", "position", "index") and isinstance(value, int) and value > 1:
            yield {**action, key: 1}
            yield {**action, key: value - 1}
        elif key == "seconds" and value > 1:
            yield {**action, key: value // 2}
        elif key == "blocks" and len(value) > 1:
            yield {**action, key: value[:-1]}
        elif key in ("all_ranks", "running") and value:
            yield {**action, key: False}
        elif key == "pace" and value != "late":
            yield {**action, key: "late"}
        elif (key == "lag" and value != "gpu") or (key in ("stop", "during", "priority", "first") and value):
            yield {k: v for k, v in action.items() if k != key}
