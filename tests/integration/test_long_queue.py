"""A queue that is longer than the lookups' reach, behind vLLM's scheduler. The tests count lookups, calls and steps."""

import cProfile
import random

import pytest

from harness.faults import Fault, Gate
from kvledger.scheduler.lookup import look_ahead, prefetches
from tests.integration.test_overtaking import add, steps
from tests.integration.test_prefetch import Site
from tests.support.fleets import random_prompt
from tests.support.limits import HANG_S

REACH = 4
PATIENT = {"lookup_wait_s": HANG_S, "lookup_timeout_s": HANG_S}


@pytest.fixture
def short_reach(monkeypatch):
    monkeypatch.setattr(look_ahead, "MOST_REQUESTS", REACH)
    monkeypatch.setattr(prefetches, "MOST_REQUESTS", REACH)


@pytest.fixture
def gate():
    made = Gate(timeout_s=HANG_S)
    yield made
    made.open()


def short_prompt(number):
    """A block and a token."""
    return random.Random(f"short {number}").choices(range(100, 400), k=5)


def add_batch(engine, count, priority=0):
    return [add(engine, f"batch {number}", short_prompt(number), priority) for number in range(count)]


def with_lookup(engine):
    return engine.connector.scheduler_side._hits.waiting()


def occupy(engine):
    running = engine.add("running", [7, 8], max_tokens=60)
    engine.run(lambda: running.num_output_tokens)


def test_ten_times_the_queue_needs_no_more_lookups_and_at_most_ten_times_the_calls(engines):
    def cost(count):
        engine = engines(role="kv_consumer", **PATIENT)
        engine.note_prefixes = lambda: None  # the test's own work would grow faster than the queue
        with cProfile.Profile() as profile:
            add_batch(engine, count)
            steps(engine, 6)
        calls = sum(entry.callcount for entry in profile.getstats() if "/scheduler/" in str(entry.code))
        return engine.connector.snapshot()["lookups"]["asked"], calls

    (few_lookups, few_calls), (lookups, calls) = cost(1100), cost(11_000)
    assert lookups == few_lookups
    assert 0 < calls <= 10 * few_calls


@pytest.mark.usefixtures("short_reach")
@pytest.mark.parametrize("hit_wait_s", [0, HANG_S])
def test_vllm_does_not_go_through_the_whole_queue_while_the_store_is_slow(engines, gate, hit_wait_s):
    engine = engines(max_num_seqs=64, lookup_wait_s=0, lookup_timeout_s=HANG_S, hit_wait_s=hit_wait_s)
    engine.clients["lookup"].add(Fault(operation="exists", gate=gate))
    add_batch(engine, 10 * REACH)
    steps(engine)
    assert with_lookup(engine) == {f"batch {number}" for number in range(2 * REACH)}
    gate.open()
    engine.assert_right()


def test_a_late_answer_lets_only_a_few_requests_behind_it_ask_again(engines, gate, monkeypatch):
    """An urgent request would have to wait for all these lookups."""
    monkeypatch.setattr(look_ahead, "MOST_KEYS", 12)
    engine = engines(max_num_seqs=64, lookup_wait_s=0, lookup_timeout_s=HANG_S, hit_wait_s=HANG_S)
    engine.clients["lookup"].add(Fault(operation="exists", gate=gate))
    add_batch(engine, 24)
    hits = engine.connector.scheduler_side._hits
    hits.new_step()
    hits.reset()  # as if all answers had expired
    steps(engine)
    asked_again, moved_up = (0, 1, 2), (12, 13, 14)
    assert with_lookup(engine) == {f"batch {number}" for number in (*asked_again, *moved_up)}
    gate.open()
    engine.assert_right()


@pytest.mark.usefixtures("short_reach")
def test_the_lookups_of_a_step_do_not_wait_for_those_of_the_requests_that_move_up(engines):
    engine = engines(max_num_seqs=3, **PATIENT)
    batch = add_batch(engine, 10 * REACH)
    hits = engine.connector.scheduler_side._hits
    hits.new_step()
    for request in batch[:3]:
        assert engine.connector.get_num_new_matched_tokens(request, 0) == (0, False)
    assert len(with_lookup(engine)) == REACH
    hits.new_step()
    assert len(with_lookup(engine)) == REACH + 3


@pytest.mark.usefixtures("short_reach")
def test_a_late_urgent_request_has_its_lookup_before_its_turn(engines):
    engine = engines(max_num_seqs=1, policy="priority", **PATIENT)
    occupy(engine)
    add_batch(engine, 10 * REACH, priority=1)
    engine.step()
    add(engine, "urgent", random_prompt(1))
    engine.step()
    assert "urgent" in with_lookup(engine)
    assert len(with_lookup(engine)) <= REACH + 1
    engine.assert_right()


@pytest.mark.usefixtures("short_reach")
def test_urgent_requests_do_not_wait_for_the_open_lookups_of_those_that_they_push_out(engines, gate):
    engine = engines(max_num_seqs=1, policy="priority", **PATIENT)
    occupy(engine)
    engine.clients["lookup"].add(Fault(operation="exists", gate=gate))
    add_batch(engine, 10 * REACH, priority=1)
    engine.step()
    urgent = [add(engine, f"urgent {seed}", random_prompt(seed)).request_id for seed in range(REACH)]
    engine.step()
    assert with_lookup(engine) == set(urgent)
    gate.open()
    engine.assert_right()


@pytest.mark.usefixtures("short_reach")
@pytest.mark.parametrize("policy", ["fcfs", "priority"])
def test_preempted_requests_ask_together_although_the_queue_fills_the_reach(engines, gate, policy):
    engine = engines(max_num_seqs=3, policy=policy, lookup_wait_s=0, lookup_timeout_s=HANG_S, hit_wait_s=HANG_S)
    for seed in range(3):
        engine.serve(f"stored {seed}", random_prompt(seed))
    running = [engine.add(str(seed), random_prompt(seed), max_tokens=4) for seed in range(3)]
    engine.step()
    batch = add_batch(engine, 10 * REACH, priority=1)
    engine.step()
    engine.clients["lookup"].add(Fault(operation="exists", gate=gate))
    assert engine.scheduler.reset_prefix_cache(reset_running_requests=True)
    engine.step()
    assert with_lookup(engine) >= {"0", "1", "2"}
    gate.open()
    engine.run(lambda: all(request.num_computed_tokens for request in running))
    assert not any(request.num_computed_tokens for request in batch)
    engine.assert_right()
    assert engine.connector.snapshot()["hit_tokens"] == 3 * len(random_prompt(0))


@pytest.mark.parametrize("reach", [look_ahead.MOST_REQUESTS, REACH])
def test_one_step_begins_the_loads_of_a_whole_burst_of_short_hits(engines, monkeypatch, reach):
    """Within the reach, all answers must be there before the step. Beyond it, the step waits for them."""
    burst = 200
    monkeypatch.setattr(look_ahead, "MOST_REQUESTS", reach)
    sizes = {"num_blocks": 4 * burst, "max_num_seqs": burst, "max_num_batched_tokens": 8 * burst}
    writer, engine = engines(**sizes), engines(**sizes, **PATIENT)
    add_batch(writer, burst)
    writer.run_to_idle()
    batch = add_batch(engine, burst)
    engine.connector.scheduler_side._hits.new_step()
    assert len(with_lookup(engine)) == min(burst, reach)
    engine.step()
    assert [request.num_computed_tokens for request in batch] == [4] * burst
    engine.assert_right()


@pytest.mark.usefixtures("short_reach")
def test_a_hit_on_the_disk_is_prefetched_once_it_comes_within_reach(engines, folder, monkeypatch):
    site = Site(engines, folder, monkeypatch)
    site.occupy()
    batch = add_batch(site.engine, 3 * REACH)
    site.add(1)
    assert site.prefetched() == {}
    for request in batch[REACH - 1 :]:
        site.engine.abort(request.request_id)
    assert site.prefetched() == {1: 4}


@pytest.mark.usefixtures("short_reach")
def test_a_late_urgent_hit_on_the_disk_is_prefetched_at_once(engines, folder, monkeypatch):
    site = Site(engines, folder, monkeypatch, policy="priority")
    site.occupy()
    add_batch(site.engine, 3 * REACH, priority=1)
    assert site.prefetched() == {}
    site.add(1)
    assert site.prefetched() == {1: 4}


def test_the_lookups_reach_as_far_as_the_budget_of_the_prefetches(engines, folder, monkeypatch):
    monkeypatch.setattr(look_ahead, "MOST_KEYS", 1)
    site = Site(engines, folder, monkeypatch, budget_blocks=8)
    site.occupy()
    site.add(1, 2, 3)
    assert site.prefetched() == {1: 4, 2: 4}
    assert with_lookup(site.engine) == {"1", "2"}
    site.finish(hits=3)
