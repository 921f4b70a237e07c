"""What the scheduler has heard of the engine's problems: from its ranks, from its saves, and at its start."""

from collections.abc import Iterable

from kvledger.observe import state
from kvledger.observe.state import Problem
from kvledger.protocol import Result

_OF_LAST_SAVE = {
    Result.REFUSED: state.SAVES_REFUSED,
    Result.FAILED: state.SAVES_FAIL,
    Result.INDETERMINATE: state.SAVES_FAIL,
    Result.UNAVAILABLE: state.UNAVAILABLE,
}


class HeardProblems:
    """A rank speaks only with its reports, so these problems begin and end only while the engine saves or loads."""

    has_work = False  # it only collects problems

    def __init__(self) -> None:
        self.lasting: set[Problem] = set()
        """These end only with the engine."""
        self.last_save = Result.DONE
        """At first, the result of the self-test."""
        self.of_ranks: dict[int, Iterable[Problem]] = {}

    def present(self) -> set[Problem]:
        problems = self.lasting.union(*self.of_ranks.values())
        if self.last_save in _OF_LAST_SAVE:
            problems.add(_OF_LAST_SAVE[self.last_save])
        return problems
