"""Every historic bug, put into kvledger, is found; every mutant of the model has a twin or a reason."""

import pytest

from conformance.refinement import counterexamples
from conformance.refinement.twins import table as twins


@pytest.mark.parametrize("twin", twins.TWINS, ids=lambda t: t.id)
def test_twin_is_killed(twin):
    row = twins.kill(twin)
    assert row["killed"], row
    # A patch that no longer fits the code crashes. That shows nothing about the bug.
    assert not any(error in row["what"] for error in ("AttributeError", "TypeError", "NameError")), row


def test_every_mutant_of_the_model_has_a_twin_or_a_reason():
    mutants = {check.name for check in counterexamples.checks()}
    covered = {m for twin in twins.TWINS for m in twin.mutant} | set(twins.NOT_TWINNED)
    assert mutants - covered == set()
    assert covered - mutants == set()
