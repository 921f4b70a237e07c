"""Every historic bug, put into kvledger, is found."""

import pytest

from conformance.refinement.twins import table as twins

pytestmark = pytest.mark.long


@pytest.mark.parametrize("twin", twins.TWINS, ids=lambda t: t.id)
def test_twin_is_killed(twin):
    row = twins.kill(twin)
    assert row["killed"], row
    # A patch that no longer fits the code crashes. That shows nothing about the bug.
    assert not any(error in row["what"] for error in ("AttributeError", "TypeError", "NameError")), row
