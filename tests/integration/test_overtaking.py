"""A hit beside later requests, behind vLLM's scheduler. The tests count steps."""

import random
from unittest.mock import Mock, patch

import pytest
from vllm import SamplingParams
from vllm.v1.request import Request

from harness.faults import Fault, Gate
from kvledger.mooncake.codes import Code
from kvledger.scheduler.lookup.hits import STOP, Hits
from tests.integration.test_disk_tier import hanging
from tests.support.fleets import random_prompt
from tests.support.late_sibling import TWO_KVLEDGERS
from tests.support.limits import HANG_S

SIZES = {"num_blocks": 257, "max_model_len": 256, "max_num_batched_tokens": 32}
STEPS = 20
"""Enough for a long prefill."""


def add(engine, name, prompt, priority=0, **transfer):
    params = SamplingParams(temperature=0, max_tokens=2, ignore_eos=True, extra_args={"kv_transfer_params": transfer})
    request = Request(name, list(prompt), params, None, priority=priority, block_hasher=engine.hasher)
    engine.submit(request)
    return request


def add_long(engine, name="long", **options):
    return add(engine, name, random.Random(name).choices(range(100, 400), k=200), **options)


def steps(engine, count=STEPS):
    for _ in range(count):
        engine.step()


@pytest.fixture
def loading(engines):
    """Makes an engine whose request "hit" loads until `engine.gate` opens. Only a test's own `hit_wait_s` ends a wait."""
    gate = Gate()

    def make(*, priority=0, code=None, **facts):
        facts = SIZES | {"hit_wait_s": HANG_S, "silence_timeout_s": HANG_S} | facts
        engine = engines(**facts)
        for seed in (1, 2):
            engine.serve(f"stored {seed}", random_prompt(seed))
        assert engine.scheduler.reset_prefix_cache()
        engine.gate = gate
        engine.clients["rank0"].add(Fault(operation="get", gate=gate, code=code))
        add(engine, "hit", random_prompt(1), priority)
        engine.run(gate.reached.is_set)
        return engine

    yield make
    gate.open()


@pytest.mark.parametrize("facts", [{}, {"depth": 2}, {"ranks": 2}, {"policy": "priority"}], ids=str)
def test_a_hit_has_its_first_step_before_later_long_prefills_which_keep_their_order(loading, facts):
    engine = loading(**facts)
    first, second = add_long(engine), add_long(engine, "second")
    steps(engine)
    engine.gate.open()
    engine.run(lambda: engine.requests["hit"] in engine.scheduler.running)
    assert (first.num_computed_tokens, second.num_computed_tokens) == (0, 0)
    steps(engine, 2)
    assert (first.num_computed_tokens > 0, second.num_computed_tokens) == (True, 0)
    engine.assert_right()


@pytest.mark.parametrize(
    ("policy", "later", "waits"),
    [
        ("fcfs", lambda engine: add(engine, "short", random_prompt(3)), False),
        ("fcfs", lambda engine: add_long(engine, do_remote_prefill=True), False),
        ("fcfs", lambda engine: add_long(engine, priority=0), True),
        ("priority", lambda engine: add_long(engine, priority=0), False),
        ("priority", lambda engine: add_long(engine, priority=2), True),
    ],
    ids=["short", "prefilled elsewhere", "a priority that vLLM ignores", "more urgent", "less urgent"],
)
def test_who_waits(loading, policy, later, waits):
    engine = loading(policy=policy, priority=1)
    request = later(engine)
    steps(engine)
    assert request.is_finished() != waits


@pytest.mark.parametrize("later", [random_prompt(2), random_prompt(3)], ids=["hit", "miss"])
@pytest.mark.parametrize(
    "facts", [{"max_num_seqs": 2}, {"num_blocks": 58, "max_model_len": 208}], ids=["place", "blocks"]
)
def test_nobody_takes_what_a_waiting_prefill_needs(loading, later, facts):
    engine = loading(**facts)
    requests = [add_long(engine), add(engine, "later", later)]
    steps(engine)
    assert [request.num_computed_tokens for request in requests] == [0, 0]
    engine.gate.open()
    engine.assert_right()


def test_a_request_that_loads_keeps_the_last_place_and_vllm_does_not_go_through_its_queue(loading, monkeypatch):
    engine = loading(max_num_seqs=1)
    later = [add(engine, f"later {seed}", random_prompt(seed)) for seed in (3, 2, 4)]
    asked = Mock(wraps=engine.connector.get_num_new_matched_tokens)
    monkeypatch.setattr(engine.connector, "get_num_new_matched_tokens", asked)
    steps(engine)
    assert not any(request.num_computed_tokens for request in later)
    assert {call.args[0] for call in asked.call_args_list} == {later[0]}
    engine.gate.open()
    engine.assert_right()


@pytest.mark.parametrize(
    ("facts", "loads"),
    [({}, True), ({"policy": "priority"}, False), ({"num_blocks": 17, "max_model_len": 64}, False)],
    ids=str,
)
def test_the_next_hit_loads_before_it_has_a_place_if_that_harms_nobody(loading, facts, loads):
    engine = loading(max_num_seqs=1, **facts)
    request = add(engine, "next hit", random_prompt(2))
    steps(engine)
    assert bool(request.num_computed_tokens) == loads
    engine.gate.open()
    engine.assert_right()


def test_a_store_that_hangs_holds_back_one_prefill_for_a_moment_and_then_nobody(loading):
    engine = loading(hit_wait_s=0.3)
    engine.run(add_long(engine).is_finished)
    assert not engine.requests["hit"].is_finished()
    add(engine, "second hit", random_prompt(2))
    later = add_long(engine, "later")
    steps(engine, 1)
    assert later.num_computed_tokens


@pytest.mark.parametrize("end", [lambda e: e.abort("hit"), lambda e: e.gate.open()], ids=["abort", "failure"])
def test_the_wait_ends_with_the_hit(loading, end):
    engine = loading(code=int(Code.OBJECT_NOT_FOUND), hit_wait_s=10 * HANG_S)
    request = add_long(engine)
    steps(engine)
    assert not request.num_computed_tokens
    end(engine)
    engine.run(request.is_finished)


def test_the_setting_0_lets_nobody_wait(loading):
    engine = loading(hit_wait_s=0)
    request = add_long(engine)
    steps(engine, 1)
    assert request.num_computed_tokens


def test_a_disk_that_has_not_proved_fast_holds_nobody_back(engines, folder, monkeypatch):
    engine = engines(**SIZES, disk_dir=str(folder.root))
    engine.serve("stored", random_prompt(1))
    engine.await_files()
    engine.forget_objects()
    assert engine.scheduler.reset_prefix_cache()
    with hanging(monkeypatch, "read_each"):
        add(engine, "hit", random_prompt(1))
        request = add_long(engine)
        steps(engine, 1)
        assert (engine.connector.snapshot()["loads_accepted"], request.num_computed_tokens > 0) == (1, True)
    engine.assert_right()


def test_the_queue_goes_on_after_two_kvledgers_have_stopped_it_in_one_step(engines):
    engine = engines(**TWO_KVLEDGERS)
    add(engine, "short", [1, 2])
    with patch.object(Hits, "match", return_value=STOP):
        assert not engine.step().num_scheduled_tokens
    assert engine.step().num_scheduled_tokens == {"short": 2}
