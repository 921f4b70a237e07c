"""What becomes of one job on one rank: result by result, until there is a report."""

from collections.abc import Iterable
from dataclasses import dataclass

from kvledger.mooncake.codes import is_indeterminate, is_no_space, is_store_down
from kvledger.protocol import Result


def classify_put(code: int) -> Result:
    """Result of one object's put code (0 is stored)."""
    if code == 0:
        return Result.DONE
    if is_no_space(code):
        return Result.REFUSED
    if is_indeterminate(code):
        return Result.INDETERMINATE
    return Result.UNAVAILABLE if is_store_down(code) else Result.FAILED


def classify_exists(answer: int) -> Result:
    """Result of an object that the store was asked for before a put: nothing moves, whatever the code (1 is stored)."""
    if answer == 1:
        return Result.DONE
    return Result.UNAVAILABLE if says_store_down(answer) else Result.FAILED


def classify_get(code: int, expected_bytes: int) -> Result:
    """Result of one object's get code (bytes read, or negative)."""
    if code == expected_bytes:
        return Result.DONE
    return Result.INDETERMINATE if is_indeterminate(code) else Result.FAILED


def says_store_down(code: int) -> bool:
    """Whether a code speaks against the store itself, and not only against one object."""
    return is_store_down(code) or is_indeterminate(code)


@dataclass(slots=True)
class Outcome:
    """Running result of a job."""

    unproven: set[int]
    """Positions not yet proven stored or loaded."""
    result: Result = Result.DONE

    def note(self, position: int, result: Result) -> None:
        """Keep one object's result; the job's is the worst."""
        if result is Result.DONE:
            self.unproven.discard(position)
        self.worsen(result)

    def prove(self, positions: Iterable[int]) -> None:
        """These are provably stored or loaded."""
        self.unproven.difference_update(positions)

    def worsen(self, result: Result) -> None:
        """Something went wrong for the whole job."""
        self.result = max(self.result, result)

    def close(self) -> tuple[Result, tuple[int, ...]]:
        """Result and bad positions; unproven positions make it at least FAILED."""
        if not self.unproven:
            return Result.DONE, ()
        worst = Result.FAILED if self.result is Result.DONE else self.result
        return worst, tuple(sorted(self.unproven))
