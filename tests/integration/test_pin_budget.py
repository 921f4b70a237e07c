"""How many blocks the saves pin while the store hangs."""

import pytest

from tests.support.ranks import hold


@pytest.mark.parametrize(
    ("settings", "pinned"),
    [({}, 48), ({"max_pinned_fraction": 0.25}, 20), ({"max_pinned_blocks": 10}, 10)],
    ids=["default", "fraction", "blocks"],
)
def test_the_budget_covers_three_steps_unless_the_operator_has_lowered_it(engines, settings, pinned):
    """A step fills 16 of the 80 blocks."""
    engine = engines(num_blocks=81, max_num_batched_tokens=64, transfer_mode="direct", **settings)
    held = hold(engine.clients["rank0"], "exists")
    for first in range(100, 107):
        request = engine.add(str(first), list(range(first, first + 33)), max_tokens=1)
        engine.run(request.is_finished)
    free = engine.pool.get_num_free_blocks()
    held.open()
    assert 80 - free == pinned
