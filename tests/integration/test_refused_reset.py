"""A reset that vLLM refuses because a block is in use: it keeps its prefix cache and tells the connector all the same.

What it still holds may be of other weights, so nothing of it may reach the store under the keys of the new epoch.
"""

import pytest

from tests.support.limits import HANG_S
from tests.support.live import PROMPT, LiveEngine
from tests.support.ranks import hold


@pytest.fixture
def refused(engines) -> LiveEngine:
    """An engine whose request "a" runs, its prompt is stored, and a reset was refused because of it."""
    engine: LiveEngine = engines()
    engine.add("a", PROMPT, max_tokens=40)
    engine.run(lambda: engine.requests["a"].num_output_tokens >= 2)
    assert all(rank.connector.rank_side.wait_idle(HANG_S) for rank in engine.ranks)  # no steps meanwhile
    engine.run(lambda: not engine.connector.has_pending_push_work())
    assert engine.stored_keys()
    assert not engine.requests["a"].is_finished()
    assert engine.scheduler.reset_prefix_cache(reset_connector=True) is False
    return engine


@pytest.mark.parametrize("twice", [False, True])
def test_blocks_that_core_kept_are_not_stored_under_the_new_epoch(refused, twice):
    """ "b" hits what "a" computed before the reset; a new request that shares nothing is not stored either."""
    before = set(refused.stored_keys())
    if twice:
        assert refused.scheduler.reset_prefix_cache(reset_connector=True) is False
    refused.add("b", [*PROMPT, *range(300, 308)])
    refused.add("c", list(range(500, 520)))
    refused.step()
    tables = [refused.scheduler.kv_cache_manager.get_block_ids(r)[0] for r in "ab"]
    assert tables[0][0] == tables[1][0]
    refused.run_to_idle()
    assert set(refused.stored_keys()) == before
    refused.assert_right()


def test_storing_resumes_once_a_reset_succeeds(refused):
    before = set(refused.stored_keys())
    refused.run_to_idle()
    assert refused.scheduler.reset_prefix_cache(reset_connector=True)
    refused.serve("b", PROMPT)
    assert len(set(refused.stored_keys()) - before) == len(PROMPT) // refused.shape.block_size
    refused.assert_right()


def test_pins_of_a_store_in_flight_refuse_a_reset_too(engines):
    """Direct, so that the blocks are held until the store has answered, however many steps that takes."""
    engine = engines(transfer_mode="direct")
    held = hold(engine.clients["rank0"], "exists")
    engine.add("a", PROMPT, max_tokens=2)
    engine.run(engine.requests["a"].is_finished)
    assert held.reached.wait(HANG_S)
    engine.step()
    assert engine.scheduler.reset_prefix_cache(reset_connector=True) is False
    held.open()
    engine.run_to_idle()
    before = set(engine.stored_keys())
    engine.serve("b", [*PROMPT, *range(300, 308)])
    assert set(engine.stored_keys()) == before
    engine.assert_right()
