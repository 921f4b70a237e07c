"""vLLM's real scheduler and block pool, the real connector, a real store: what must hold whatever vLLM does."""

import threading

import pytest

from harness.faults import Fault
from kvledger.protocol import Kind
from kvledger.runtime import background
from tests.support.clock import FakeClock
from tests.support.limits import HANG_S
from tests.support.ranks import hold

pytestmark = [pytest.mark.vllm_contract, pytest.mark.vllm_interface]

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


def test_preemption_storm_in_a_small_pool_behind_a_slow_store(engines):
    engine = engines(ranks=2, num_blocks=14, max_num_seqs=6, save_decode_cache=True, max_pinned_blocks=7)
    for rank in engine.ranks:
        engine.clients[f"rank{rank.index}"]._delay_s = 0.003 * (rank.index + 1)
    for i in range(12):
        engine.add(f"r{i}", PROMPT_A[: 4 + i] + [300 + i] * 3, max_tokens=16)
    engine.run_to_idle(timeout_s=HANG_S)
    assert sum(r.num_preemptions for r in engine.requests.values()) > 0
    assert engine.connector.snapshot()["store_jobs"]["done"] > 0
    engine.assert_right()


class TestAcceptedTokens:
    def test_core_may_accept_any_number_up_to_what_was_offered(self, engines):
        engines().serve("a", PROMPT_A)
        warm = engines()
        offer = warm.connector.get_num_new_matched_tokens

        def lowered(request, computed):
            tokens, load_async = offer(request, computed)
            if tokens is None:
                return tokens, load_async
            assert tokens == 16
            return accepted, load_async and accepted > 0

        warm.connector.get_num_new_matched_tokens = lowered
        for accepted in range(17):
            assert warm.serve(str(accepted), PROMPT_A) == accepted
            warm.assert_right()
            assert warm.scheduler.reset_prefix_cache()
            warm.ranks[0].spoil(range(1, warm.shape.num_blocks))  # or the last round's KV could hide a missing load

    def test_prompt_that_is_stored_whole_leaves_a_token_to_compute(self, engines):
        engines().serve("a", PROMPT_A[:16])
        warm = engines()
        for length in (1, 3, 4, 5, 15, 16, 17):
            warm.serve(f"n{length}", PROMPT_A[:length] if length < 17 else [*PROMPT_A[:16], 7])
        warm.assert_right()


class TestFailedLoads:
    @pytest.mark.parametrize("kind", list(Kind))
    def test_what_one_rank_will_never_do_again_is_not_asked_of_any(self, engines, kind, monkeypatch, caplog):
        """Its lanes have died for good. The first requests learn it; later ones compute, and nothing is pinned for them."""
        monkeypatch.setattr(background, "RESTART_PAUSE_S", 0.01)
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
                    lane._thread.join(HANG_S)
        assert engine.connector.snapshot()["never"] == [kind.value]
        assert [r.levelname for r in caplog.records if f"no more {kind.value} jobs" in r.getMessage()] == ["ERROR"]

        jobs = engine.connector.scheduler_side.view().ledger.next_job
        assert engine.scheduler.reset_prefix_cache()
        engine.serve("later", PROMPT_A if kind is Kind.LOAD else range(300, 320))

        assert engine.connector.scheduler_side.view().ledger.next_job == jobs
        engine.assert_outputs()
        engine.assert_idle()


class TestStoreTrouble:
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


class TestLookups:
    def test_silent_store_is_a_miss_after_the_bound_and_never_holds_up_a_step(self, engines):
        engine = engines(lookup_wait_s=0.01)
        held = hold(engine.clients["lookup"], "exists")
        for i in range(20):
            engine.add(f"r{i}", [500 + i] * 20)
        engine.step()
        assert held.reached.wait(HANG_S)
        assert engine.connector.snapshot()["lookups"]["timed_out"] == 0, "the step has waited for the store"
        engine.run(lambda: all(r.is_finished() for r in engine.requests.values()))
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
        # The search for format 1 would add keys to each miss.
        engine = engines(read_format_1=False)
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


def test_a_request_that_waits_for_a_shared_block_looks_again_when_the_retry_is_due(engines):
    engine = engines(retry_backoff_s=1000.0)
    side = engine.connector.scheduler_side
    for name in "ab":
        engine.add(name, PROMPT_A, max_tokens=8)

    def looks_after_step(now: float) -> int:
        side._clock = FakeClock(now)
        engine.step()
        return sum(side.snapshot()["declined"][reason] for reason in ("in_flight", "known"))

    assert [looks_after_step(now) for now in (0.0, 999.0, 1000.0)] == [5, 5, 10]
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


@pytest.mark.parametrize(
    ("settings", "has_rows"),
    [
        ({"role": "kv_both"}, (True, True)),
        ({"role": "kv_consumer"}, (False, True)),
        ({"role": "kv_consumer", "save_decode_cache": True}, (True, True)),
        ({"role": "kv_producer", "enable_lookup": False}, (True, False)),
    ],
)
def test_a_rank_takes_staging_memory_only_for_the_jobs_of_its_role(engines, settings, has_rows):
    threads = engines(**settings).ranks[0].connector.rank_side.threads
    assert (len(threads.save.staging) > 1, len(threads.loads[0].staging) > 1) == has_rows


def test_an_engine_may_give_memory_and_move_no_kv(engines):
    engines().serve("a", PROMPT_A)
    engine = engines(role="kv_consumer", enable_lookup=False)
    engine.serve("a", PROMPT_A, max_tokens=21)
    engine.assert_outputs()
    engine.assert_idle()
    snapshot = engine.connector.snapshot()
    assert (snapshot["hit_tokens"], snapshot["never"]) == (0, ["store"])
