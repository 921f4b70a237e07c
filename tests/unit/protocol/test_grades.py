"""Which grade a request needs, after each order of updates."""

import pytest

from kvledger.protocol.grades import WeightGrades


@pytest.mark.parametrize(
    ("updates", "needed"),
    [
        ([], [0, 0, 0]),
        (["model", "model"], [2, 2, 2]),
        (["a"], [0, 1, 0]),
        (["a b"], [0, 1, 1]),
        (["a", "b"], [0, 1, 2]),
        (["a", "a"], [0, 2, 0]),
        (["model", "a"], [1, 2, 1]),
        (["a", "model"], [2, 2, 2]),
    ],
    ids=str,
)
def test_a_request_needs_the_last_update_of_the_model_or_of_its_adapter(updates, needed):
    weights = WeightGrades()
    for update in updates:
        if update == "model":
            weights.outdate()
        else:
            weights.outdate_adapters(update.split())
    assert [weights.needed(path) for path in (None, "a", "b")] == needed
    assert weights.newest == len(updates)
