"""What an answer of the store says about an object, and objects about their job."""

import pytest

from kvledger.protocol import Result
from kvledger.worker.transfer.outcome import Outcome, classify_exists, classify_get, classify_put, says_store_down

WHOLE = 64


@pytest.mark.parametrize(
    ("code", "put", "probe", "get", "down"),
    [
        (0, Result.DONE, Result.FAILED, Result.FAILED, False),
        (1, Result.FAILED, Result.DONE, Result.FAILED, False),
        (WHOLE - 1, Result.FAILED, Result.FAILED, Result.FAILED, False),
        (WHOLE, Result.FAILED, Result.FAILED, Result.DONE, False),
        (-200, Result.REFUSED, Result.FAILED, Result.FAILED, False),
        (-1700, Result.REFUSED, Result.FAILED, Result.FAILED, False),
        (-600, Result.FAILED, Result.FAILED, Result.FAILED, False),
        (-704, Result.FAILED, Result.FAILED, Result.FAILED, False),
        (-900, Result.UNAVAILABLE, Result.UNAVAILABLE, Result.FAILED, True),
        (-901, Result.INDETERMINATE, Result.UNAVAILABLE, Result.INDETERMINATE, True),
        (-800, Result.INDETERMINATE, Result.UNAVAILABLE, Result.INDETERMINATE, True),
        (-54_321, Result.INDETERMINATE, Result.UNAVAILABLE, Result.INDETERMINATE, True),
    ],
)
def test_what_a_code_says(code, put, probe, get, down):
    assert classify_put(code) is put
    assert classify_exists(code) is probe
    assert classify_get(code, WHOLE) is get
    assert says_store_down(code) is down


def test_a_job_is_as_bad_as_its_worst_object_and_names_those_that_are_not_proven():
    outcome = Outcome({0, 1, 2, 3})
    for position, result in ((3, Result.DONE), (2, Result.FAILED), (0, Result.REFUSED)):
        outcome.note(position, result)
    assert outcome.close() == (Result.FAILED, (0, 1, 2))
    outcome.prove([0, 1])
    assert outcome.close() == (Result.FAILED, (2,))


def test_what_nobody_has_heard_of_has_failed_and_what_was_refused_was_refused():
    outcome = Outcome({1})
    assert outcome.close() == (Result.FAILED, (1,))
    outcome.note(1, Result.REFUSED)
    assert outcome.close() == (Result.REFUSED, (1,))


def test_when_all_is_proven_nothing_else_counts():
    """A store that was down for a moment, and had the objects already."""
    outcome = Outcome({0})
    outcome.worsen(Result.UNAVAILABLE)
    outcome.note(0, Result.DONE)
    assert outcome.close() == (Result.DONE, ())
