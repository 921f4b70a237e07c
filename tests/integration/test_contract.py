"""vLLM's real scheduler and block pool, the real connector, a real store: what must hold whatever vLLM does."""

import functools
import os
import signal
import threading
import time
from typing import Any

import pytest

from demo.faults import Fault
from kvledger.mooncake.embedded import running_embedded
from kvledger.protocol import Kind
from kvledger.worker import lanes
from tests.support.live import LiveEngine, live_engine
from tests.support.ranks import hold

PROMPT_A = list(range(100, 120))
PROMPT_B = list(range(200, 220))


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("mode", ["staged", "direct"])
def test_second_engine_serves_the_prompts_from_the_store(engines, ranks, mode):
    cold = engines(ranks=ranks, transfer_mode=mode)
    cold.serve("a", PROMPT_A)
    cold.assert_right()
    warm = engines(ranks=ranks, transfer_mode=mode)

    warm.add("a", PROMPT_A)
    warm.serve("longer", PROMPT_A + PROMPT_B)

    warm.assert_right()
    assert warm.connector.snapshot()["hit_tokens"] == 16, "the longer prompt shares the first one's blocks"
    assert len(cold.stored_keys()) == 10 * ranks


def broken(*_: object) -> None:
    raise RuntimeError("out of the guard")


def preempt(engine: LiveEngine, request_id: str) -> None:
    """Preempt one running request as the scheduler does when blocks run out."""
    scheduler = engine.scheduler
    request = scheduler.requests[request_id]
    scheduler.running.remove(request)
    scheduler._preempt_request(request, time.monotonic(), drop_stale_output=False)


def test_core_does_not_spin_while_a_load_is_all_that_it_waits_for(engines):
    engines().serve("a", PROMPT_A)
    warm = engines()
    held = hold(warm.clients["rank0"], "get")
    warm.add("a", PROMPT_A)
    warm.run(held.reached.is_set)
    threading.Timer(0.5, held.open).start()
    before = warm.steps

    while warm.busy:
        warm.step()

    assert warm.steps - before < 400  # without a wait thousands: each takes a fraction of a millisecond
    warm.assert_right()


def test_reset_while_a_store_is_in_flight_fails_but_harms_nothing(engines):
    """vLLM checks the pool before it asks the connector, so pins make the reset raise; the engine must go on."""
    engine = engines(ranks=1)
    held = hold(engine.clients["rank0"], "exists")
    engine.add("a", PROMPT_A, max_tokens=8)
    engine.step()
    with pytest.raises(RuntimeError, match="reset"):
        engine.scheduler.reset_prefix_cache(reset_running_requests=True)
    held.open()
    engine.assert_right()


def test_preemption_storm_in_a_small_pool_behind_a_slow_store(engines):
    engine = engines(ranks=2, num_blocks=14, max_num_seqs=6, save_decode_cache=True, max_pinned_blocks=7)
    for rank in engine.ranks:
        engine.clients[f"rank{rank.index}"]._delay_s = 0.003 * (rank.index + 1)
    for i in range(12):
        engine.add(f"r{i}", PROMPT_A[: 4 + i] + [300 + i] * 3, max_tokens=16)
    engine.run_to_idle(timeout_s=60)
    assert sum(r.num_preemptions for r in engine.requests.values()) > 0
    assert engine.connector.snapshot()["store_jobs"]["done"] > 0
    engine.assert_right()


def test_preempted_requests_find_in_the_store_what_their_own_jobs_saved(engines):
    """A preempted request's queued jobs still run: its resume loads instead of recomputing."""
    engine = engines(num_blocks=40)
    held = hold(engine.clients["rank0"], "exists", call=1)
    engine.add("a", PROMPT_A, max_tokens=6)
    engine.step()
    assert held.reached.wait(10)
    preempt(engine, "a")
    mine = engine.pool.get_new_blocks(engine.pool.get_num_free_blocks())  # the local cache forgets the freed blocks
    engine.pool.free_blocks(mine)
    held.open()
    engine.run_to_idle()
    assert engine.connector.snapshot()["store_jobs"]["done"] == 1
    engine.assert_right()


class TestAcceptedTokens:
    @pytest.mark.parametrize("accepted", range(17))
    def test_core_may_accept_any_number_up_to_what_was_offered(self, engines, accepted):
        engines().serve("a", PROMPT_A)
        warm = engines()
        connector = warm.connector
        offer = connector.get_num_new_matched_tokens

        def lowered(request, computed):
            tokens, load_async = offer(request, computed)
            if tokens is None:
                return tokens, load_async
            assert tokens == 16
            return accepted, load_async and accepted > 0

        connector.get_num_new_matched_tokens = lowered
        warm.serve("a", PROMPT_A)
        warm.assert_right()
        assert warm.connector.snapshot()["hit_tokens"] == accepted

    def test_prompt_that_is_stored_whole_leaves_a_token_to_compute(self, engines):
        engines().serve("a", PROMPT_A[:16])
        warm = engines()
        for length in (1, 3, 4, 5, 15, 16, 17):
            warm.serve(f"n{length}", PROMPT_A[:length] if length < 17 else [*PROMPT_A[:16], 7])
        warm.assert_right()


class TestFailedLoads:
    @pytest.mark.parametrize("bad_block", [0, 2])
    @pytest.mark.parametrize("bad_rank", [0, 1])
    def test_lost_key_costs_a_recomputation_once(self, engines, bad_block, bad_rank):
        engines(ranks=2).serve("a", PROMPT_A)
        warm = engines(ranks=2)
        warm.clients[f"rank{bad_rank}"].add(Fault(operation="get", code=-704, positions=frozenset({bad_block})))
        warm.serve("a", PROMPT_A)
        warm.assert_right()
        snapshot = warm.connector.snapshot()
        assert snapshot["loads_accepted"] == 1
        assert snapshot["load_jobs"]["failed"] == 1

    @pytest.mark.parametrize("kind", list(Kind))
    def test_what_one_rank_will_never_do_again_is_not_asked_of_any(self, engines, kind, monkeypatch, caplog):
        """Its lanes have died for good. The first requests learn it; later ones compute, and nothing is pinned for them."""
        monkeypatch.setattr(lanes, "RESTART_PAUSE_S", 0.01)
        engines(ranks=2).serve("a", PROMPT_A)
        engine = engines(ranks=2, retry_backoff_s=0.01)
        stage = engine.ranks[1].connector.rank_side._threads.stages[kind][0]
        for lane in stage:
            lane._run = lane._prepare = broken
        for i in range(100):  # one for each lane and one that is told; more while saving pauses
            if engine.connector.snapshot()["never"]:
                break
            assert engine.scheduler.reset_prefix_cache()
            engine.serve(f"dies{i}", PROMPT_A if kind is Kind.LOAD else [i, *PROMPT_B])
            for lane in stage:
                if lane._deaths:
                    lane._thread.join(30)
        assert engine.connector.snapshot()["never"] == [kind.value]
        assert [r.levelname for r in caplog.records if f"no more {kind.value} jobs" in r.getMessage()] == ["ERROR"]

        jobs = engine.connector.scheduler_side.view().ledger.next_job
        assert engine.scheduler.reset_prefix_cache()
        engine.serve("later", PROMPT_A if kind is Kind.LOAD else range(300, 320))

        assert engine.connector.scheduler_side.view().ledger.next_job == jobs
        engine.assert_outputs()
        engine.assert_idle()


class TestStoreTrouble:
    def test_failed_store_is_retried_while_the_request_lives(self, engines):
        engine = engines(retry_backoff_s=0.01)
        engine.clients["rank0"].add(Fault(operation="put", call=1, code=-600))
        engine.add("a", PROMPT_A, max_tokens=40)
        engine.run(lambda: len(engine.stored_keys()) == 5)
        engine.assert_right()

    @pytest.mark.parametrize("mode", ["staged", "direct"])
    def test_pins_never_starve_a_full_length_request_while_the_store_hangs(self, engines, mode):
        """Copied blocks are free although the store has not answered; those that it reads itself are within the budget."""
        engine = engines(stall_timeout_s=0.05, transfer_mode=mode)
        held = hold(engine.clients["rank0"], "exists")
        for i in range(6):
            engine.add(f"r{i}", [400 + i] * 30, max_tokens=20)
        engine.add("long", list(range(50)), max_tokens=14)
        engine.run(lambda: all(r.is_finished() for r in engine.requests.values()))
        if mode == "staged":
            engine.run(lambda: engine.connector.snapshot()["blocks_pinned"] == 0)
            assert engine.connector.snapshot()["open_jobs"] > 0
        else:
            assert engine.connector.snapshot()["blocks_pinned"] > 0
            assert engine.connector.snapshot()["blocks_pinned_max"] <= 16
        held.open()
        engine.assert_right()

    def test_dead_master_costs_hits_only_and_no_long_wait(self, tmp_path):
        bounds: dict[str, Any] = {"lookup_wait_s": 0.01, "lookup_timeout_s": 0.5, "breaker_open_s": 30.0}
        with (
            running_embedded(tmp_path / "store", 32 << 20) as store,
            live_engine(store, ranks=2, **bounds) as engine,
        ):
            engine.serve("a", PROMPT_A, max_tokens=8)
            os.kill(store.master_pid, signal.SIGKILL)
            for i in range(8):
                engine.add(f"r{i}", [500 + i] * 20, max_tokens=20)
                engine.run(functools.partial(lambda r: engine.requests[r].is_finished(), f"r{i}"))
            engine.run_to_idle(timeout_s=90)
            engine.assert_outputs()
            engine.assert_idle()
            assert engine.slowest_step_s < 3.0  # one call to a dead master takes more than 4 s
            assert engine.connector.snapshot()["store_jobs"]["unavailable"] > 0


class TestLookups:
    def test_silent_store_is_a_miss_after_the_bound_and_never_holds_up_a_step(self, engines):
        engine = engines(lookup_wait_s=0.01, lookup_timeout_s=3.0)
        held = hold(engine.clients["lookup"], "exists")
        for i in range(20):
            engine.add(f"r{i}", [500 + i] * 20)
        engine.run(lambda: all(r.is_finished() for r in engine.requests.values()))
        assert engine.slowest_step_s < 1.5  # half of what one blocking lookup would take
        assert engine.connector.snapshot()["lookups"]["timed_out"] > 0
        held.open()
        engine.assert_right()

    def test_abort_before_the_answer_leaves_nothing(self, engines):
        engine = engines(lookup_wait_s=0.0)
        held = hold(engine.clients["lookup"], "exists")
        engine.add("a", PROMPT_A)
        engine.step()
        engine.abort("a")
        engine.run_to_idle()
        held.open()
        engine.assert_idle()

    def test_blocks_of_the_local_hit_are_probed_once_a_minute_only(self, engines):
        engine = engines()
        engine.serve("a", PROMPT_A)
        for name, keys in (("b", 5 + 4), ("c", 4)):
            probed = engine.connector.snapshot()["lookups"]["keys"]
            engine.serve(name, [*PROMPT_A, ord(name), *PROMPT_B[1:]])
            assert engine.connector.snapshot()["lookups"]["keys"] - probed == keys
        engine.assert_right()

    def test_lookup_that_raises_is_a_miss_and_the_next_one_works(self, engines):
        engines().serve("a", PROMPT_A)
        warm = engines()
        warm.clients["lookup"].add(Fault(operation="exists", call=1, error=RuntimeError("broke")))
        assert warm.serve("a", PROMPT_A) == 0
        assert warm.scheduler.reset_prefix_cache()
        assert warm.serve("b", PROMPT_A) == 16
        warm.assert_right()


def test_block_is_stored_only_once_for_requests_that_share_it(engines):
    engine = engines()
    for name in "abc":
        engine.add(name, PROMPT_A)
    engine.run_to_idle()
    assert engine.connector.snapshot()["declined"]["in_flight"] + engine.connector.snapshot()["declined"]["known"] > 0
    engine.assert_right()


def test_producer_saves_and_consumer_loads_only(engines):
    engines(role="kv_producer").serve("a", PROMPT_A)
    consumer = engines(role="kv_consumer")
    consumer.add("a", PROMPT_A)
    consumer.serve("b", PROMPT_B)
    consumer.assert_right()
    assert consumer.connector.snapshot()["hit_tokens"] == 16
    assert consumer.connector.snapshot()["store_jobs"]["done"] == 0


@pytest.mark.parametrize(("role", "stored"), [("kv_both", 10), ("kv_consumer", 5)])
def test_decode_blocks_are_saved_when_asked_and_a_consumer_saves_no_prompt(engines, role, stored):
    engine = engines(role=role, save_decode_cache=True)
    engine.serve("a", PROMPT_A, max_tokens=21)
    engine.assert_right()
    assert len(engine.stored_keys()) == stored


def test_an_engine_may_give_memory_and_move_no_kv(engines):
    engines().serve("a", PROMPT_A)
    engine = engines(role="kv_consumer", enable_lookup=False)
    engine.serve("a", PROMPT_A, max_tokens=21)
    engine.assert_outputs()
    engine.assert_idle()
    snapshot = engine.connector.snapshot()
    assert (snapshot["hit_tokens"], snapshot["never"]) == (0, ["store"])
