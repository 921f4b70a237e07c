"""Whether an engine's cache works, and why not. The gauge `state`, `snapshot()`, `watch` and the start line all say this.

Nothing here judges: each cause repeats a verdict that a circuit breaker, the ledger or a check at start has reached.
"""

import enum
from collections.abc import Iterable
from typing import Any, NamedTuple

from kvledger.observe import metrics
from kvledger.observe.meter import Figures


class State(enum.StrEnum):
    """From good to bad."""

    OK = "ok"
    LIMITED = "limited"
    BROKEN = "broken"
    OFF = "off"


class Problem(NamedTuple):
    """The labels of one series of the gauge."""

    state: State
    cause: str


RankProblems = tuple[int, frozenset[Problem]]
"""A rank's number, and all problems that it has now."""

MEANINGS: dict[Problem, str] = {}
"""The problems of an engine that has its store. The cause of the state `off` is the name of an option instead."""


def _problem(state: State, cause: str, meaning: str) -> Problem:
    problem = Problem(state, cause)
    MEANINGS[problem] = meaning
    return problem


NOT_JOINED = _problem(State.BROKEN, "store_not_joined", "the engine has not joined its store yet")
UNAVAILABLE = _problem(State.BROKEN, "store_unavailable", "the master or a storage node does not answer")
THREAD_DOWN = _problem(State.BROKEN, "thread_down", "a thread for saves, loads or lookups is down")
RANKS_DIFFER = _problem(State.BROKEN, "ranks_differ", "ranks that should hold the same KV differ")
SAVES_FAIL = _problem(State.LIMITED, "saves_fail", "the last save failed")
SAVES_REFUSED = _problem(State.LIMITED, "saves_refused", "the store had no room for the last save")
MUTED = _problem(State.LIMITED, "muted", "the engine saves nothing, because its local prefix cache may hold wrong KV")
ISOLATED = _problem(State.LIMITED, "isolated", "the engine shares no KV with other engines")
LOADS_OFF = _problem(State.LIMITED, "loads_off", "an option of vLLM rules out loads")
_problem(State.LIMITED, "disk_unwritable", "the disk tier cannot be written")
_problem(State.LIMITED, "disk_unavailable", "the disk tier does not answer in time, or is not trusted")
_problem(State.LIMITED, "disk_read_only", "the disk tier is read-only")
_problem(State.LIMITED, "old_store_unavailable", "the store that is being replaced does not answer")

_NO_PROBLEM = Problem(State.OK, "")


def of_tier(name: str, trouble: str) -> Problem:
    """A tier below the store's memory only adds hits, so its trouble never makes the cache `broken`."""
    return Problem(State.LIMITED, f"{name} {trouble}".replace(" ", "_"))


def switched_off(field: str) -> Problem:
    """`field` is that of the `UnsupportedError`. A layer's name in brackets is left out."""
    return Problem(State.OFF, field.partition("[")[0])


def worst_first(problems: Iterable[Problem]) -> list[Problem]:
    """Never empty: without a problem, the one entry has the state `ok`."""
    order = list(reversed(State))
    return sorted(set(problems), key=lambda one: (order.index(one.state), one.cause)) or [_NO_PROBLEM]


def describe(problems: Iterable[Problem]) -> str:
    """For people, such as "limited: the disk tier cannot be written (disk_unwritable)"."""
    found = worst_first(problems)
    reasons = "; ".join(_reason(one) for one in found if one.cause)
    return f"{found[0].state}: {reasons}" if reasons else str(found[0].state)


def _reason(problem: Problem) -> str:
    if problem.state is State.OFF:
        return f"the engine serves without the store because of {problem.cause}; its log says what to do"
    return f"{MEANINGS[problem]} ({problem.cause})" if problem in MEANINGS else problem.cause


def for_snapshot(problems: Iterable[Problem]) -> dict[str, Any]:
    found = worst_first(problems)
    return {"state": found[0].state.value, "causes": [one.cause for one in found if one.cause]}


class StateGauge:
    """Turns the present problems into news for the gauge."""

    def __init__(self) -> None:
        self._told: set[str] = set()

    def news(self, problems: Iterable[Problem]) -> Figures:
        """A series that has ended is 0. The others are repeated, because vLLM may build its front end's metrics anew."""
        before = self._told
        self._told = {metrics.STATE.series(*one) for one in worst_first(problems)}
        return {series: float(series in self._told) for series in sorted(before | self._told)}
