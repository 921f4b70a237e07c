"""Hits behind vLLM's real scheduler: asked for on arrival, loaded once for everybody, declined where computing is faster."""

import pytest

from tests.support.limits import HANG_S
from tests.support.live import PROMPT, LiveEngine
from tests.support.ranks import hold

TAIL = list(range(200, 220))
HIT = 16
"""Tokens of either that a hit brings: the last block is not needed as a whole."""


@pytest.fixture
def warm(engines) -> LiveEngine:
    """An engine that has served nothing, on a store that has the prompt; lookups may not hold up a step."""
    engines().serve("a", PROMPT)
    engine: LiveEngine = engines(lookup_wait_s=0.0)
    return engine


class TestOnArrival:
    def test_a_request_is_asked_for_before_there_is_room_for_it_and_only_once(self, engines):
        engines().serve("a", PROMPT)
        engine = engines(max_num_seqs=1)
        engine.add("running", [300] * 20)
        engine.add("waiting", PROMPT)
        engine.step()
        assert engine.connector.snapshot()["lookups"]["asked"] == 2
        engine.run_to_idle()
        assert engine.connector.snapshot()["lookups"]["asked"] == 2
        assert engine.connector.snapshot()["hit_tokens"] == HIT
        engine.assert_right()

    def test_an_answer_that_ends_within_what_core_has_by_now_is_not_the_last_word(self, engines):
        """While the request waits another one computes its beginning, which the store lacks; the rest is there."""
        cold = engines()
        cold.serve("a", PROMPT + TAIL)
        first = cold.requests["a"].block_hashes[0]
        assert (
            cold.clients["rank0"].remove_by_prefix(next(k for k in cold.stored_keys() if cold.hash_in(k) == first)) == 1
        )
        engine = engines(max_num_seqs=1)
        engine.add("running", PROMPT)
        assert engine.serve("waiting", PROMPT + TAIL) == HIT
        engine.assert_right()

    def test_requests_that_arrive_together_cost_one_call(self, engines):
        engines().serve("a", PROMPT)
        warm = engines(lookup_wait_s=0.0)
        gate = hold(warm.clients["lookup"], "exists", call=1)
        warm.add("first", PROMPT)
        warm.step()
        assert gate.reached.wait(HANG_S)
        for i in range(4):
            warm.add(f"r{i}", [300 + i] * 20)
        warm.step()
        gate.open()
        warm.run_to_idle()
        lookups = warm.connector.snapshot()["lookups"]
        assert (lookups["asked"], lookups["calls"]) == (5, 2)
        warm.assert_right()

    def test_an_aborted_request_is_not_asked_for(self, warm):
        warm.add("a", PROMPT)
        warm.abort("a")
        warm.run_to_idle()
        assert warm.connector.snapshot()["lookups"]["asked"] == 0
        warm.assert_idle()


class TestSharing:
    def test_a_second_request_waits_for_the_first_ones_load_and_shares_it(self, warm):
        gate = hold(warm.clients["rank0"], "get")
        for name in ("first", "second"):
            warm.add(name, PROMPT)
        warm.run(gate.reached.is_set)
        for _ in range(5):
            warm.step()
        gate.open()
        warm.run_to_idle()
        assert (warm.connector.snapshot()["loads_accepted"], warm.connector.snapshot()["hit_tokens"]) == (1, HIT)
        warm.assert_right()

    def test_it_does_not_wait_without_a_local_prefix_cache(self, engines, without_prefix_cache):
        """The first request's blocks would be of no use to the second request."""
        engine = engines(shared_load_wait_s=10 * HANG_S)
        engine.serve("a", PROMPT)
        gate = hold(engine.clients["rank0"], "get", call=1)
        for name in ("first", "second"):
            engine.add(name, PROMPT)
        engine.run(lambda: engine.connector.snapshot()["loads_accepted"] == 2)
        assert not engine.requests["first"].num_output_tokens
        gate.open()
        engine.run_to_idle()
        assert engine.connector.snapshot()["hit_tokens"] == 2 * HIT
        engine.assert_right()

    @pytest.mark.parametrize(("how", "loads"), [("fails", 1), ("is aborted", 2), ("takes too long", 2)])
    def test_it_does_not_wait_any_more_if_that_load(self, engines, how, loads):
        """What did not arrive the first request computes at once, and the second shares that."""
        engines().serve("a", PROMPT)
        warm = engines(shared_load_wait_s=0.2 if how == "takes too long" else 60.0)
        gate = hold(warm.clients["rank0"], "get", call=1, code=-704 if how == "fails" else None)
        for name in ("first", "second"):
            warm.add(name, PROMPT)
        warm.run(gate.reached.is_set)
        if how == "fails":
            gate.open()
        elif how == "is aborted":
            warm.abort("first")
        warm.run(warm.requests["second"].is_finished)
        assert warm.connector.snapshot()["loads_accepted"] == loads
        gate.open()
        warm.assert_right()


class TestDeclining:
    @pytest.mark.parametrize("declines", [True, False])
    def test_a_hit_is_computed_where_that_has_been_faster(self, engines, declines):
        """This engine is too small to be timed, so a load is slow from a second on."""
        engine = engines(decline_slow_loads=declines, silence_timeout_s=30, num_blocks=65)
        prompts = [[first] * 20 for first in range(300, 305)]
        for again in (False, True):
            engine.clients["rank0"]._delay_s = 1.25 * again
            for i, prompt in enumerate(prompts):
                engine.serve(f"{again}{i}", prompt)
            assert engine.scheduler.reset_prefix_cache()
        engine.clients["rank0"]._delay_s = 0.0
        snapshot = engine.connector.snapshot()
        assert (snapshot["loads_accepted"], snapshot["loads_declined"]) == ((3, 2) if declines else (5, 0))
        engine.assert_right()


def test_an_evicted_prefix_is_stored_again_by_the_next_request(engines):
    """Not only the block at which its lookup stopped."""
    engine = engines()
    engine.serve("a", PROMPT)
    stored = engine.stored_keys()
    engine.clients["rank0"].remove(stored)
    engine.pool.evict_blocks(set(range(1, engine.shape.num_blocks)))

    engine.serve("b", PROMPT)

    assert engine.stored_keys() == stored
    assert len(stored) == 5
