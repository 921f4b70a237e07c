"""With `save_decode_cache`, the next turn hits the state or window at the end of the answer. Model: `Answer`."""

import pytest
from vllm import SamplingParams
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.request import Request, RequestStatus

from harness.faults import Fault, Gate
from kvledger_conformance.engine.compat import STATE
from tests.support.late_sibling import BESIDE_LATE_SIBLING, LateSibling
from tests.support.releases import since, until

pytestmark = pytest.mark.vllm_interface

PROMPT = list(range(100, 106))
RECURRENT, WINDOW = {"windows": (None, STATE)}, {"windows": (None, 8)}


def next_turn(engine, answer):
    engine.serve("first", PROMPT, answer)
    return [*engine.requests["first"].all_token_ids, 7, 8, 9]


def own_hit(engine, prompt):
    request = Request("probe", prompt, SamplingParams(), None, block_hasher=engine.hasher)
    return engine.scheduler.kv_cache_manager.get_computed_blocks(request)[1]


@since(35)
@pytest.mark.parametrize("answer", [2, 3, 14, 15, 16, 17])
@pytest.mark.parametrize("facts", [{}, {"depth": 2}, {"ranks": 2}, {"unit": 1}], ids=str)
def test_the_next_turn_hits_in_the_store_what_it_hits_in_vllms_cache(engines, answer, facts):
    first, second = (engines(**RECURRENT, **facts, save_decode_cache=True) for _ in range(2))
    prompt = next_turn(first, answer)
    assert second.serve("second", prompt) == own_hit(first, prompt) >= (len(PROMPT) + answer - 1) // 4 * 4
    first.assert_idle()
    second.assert_outputs()  # the engine also checks each byte on which it computes


@pytest.mark.parametrize(
    ("facts", "hit"),
    [
        ({}, 20),
        ({"depth": 2}, 20),
        ({"ranks": 2}, 20),
        ({"transfer_mode": "direct"}, 20),
        ({"windows": (8, 8)}, 20),
        pytest.param({"draft": True}, 20, marks=until(32)),
        ({"save_decode_cache": False}, 4),
    ],
    ids=str,
)
def test_the_next_turn_hits_the_window_of_the_answer(engines, facts, hit):
    """vLLM's own cache keeps no such window, but the request still has its blocks."""
    first, second = (engines(**WINDOW | {"save_decode_cache": True, "num_blocks": 100} | facts) for _ in range(2))
    assert second.serve("second", next_turn(first, 16)) == hit
    first.assert_idle()
    second.assert_outputs()  # the engine also checks each byte on which it computes


@until(34)
@pytest.mark.parametrize("answer", [14, 15, 16, 17])
def test_no_state_is_stored_that_vllm_does_not_cache(engines, answer):
    first, second = (engines(**RECURRENT, save_decode_cache=True) for _ in range(2))
    prompt = next_turn(first, answer)
    assert second.serve("second", prompt) == own_hit(first, prompt) == 4
    first.assert_idle()


@pytest.mark.parametrize("model", [WINDOW, pytest.param(RECURRENT, marks=since(35))], ids=["window", "state"])
def test_the_state_outlives_its_request_while_others_take_all_blocks(engines, model):
    first = engines(**model, save_decode_cache=True, transfer_mode="direct", num_blocks=24, max_pinned_blocks=16)
    first.clients["rank0"].add(Fault(operation="put", gate=(gate := Gate())))
    request = first.add("first", PROMPT, 16)
    first.run(request.is_finished)
    others = [first.add(str(number), [500 + number] * 9, 2) for number in range(8)]
    first.run(lambda: all(other.is_finished() for other in others))
    gate.open()
    first.assert_right()
    second = engines(**model, transfer_mode="direct")
    assert second.serve("second", [*request.all_token_ids, 7]) == 20
    second.assert_outputs()


def test_max_store_tokens_limits_the_answer_too(engines):
    engine = engines(**WINDOW, save_decode_cache=True)
    engine.serve_with("first", [*PROMPT, 1], options={"max_store_tokens": 7})
    assert len(engine.stored_keys()) == 2


def preempt_until_it_loads(engine, request):
    """The request has lost its windows and states, and waits for a load. vLLM still caches its blocks of attention."""
    engine.run(lambda: request.num_output_tokens >= 16)
    engine.starve = 1000
    engine.run(lambda: request.num_preemptions > 0)
    engine.starve = 0
    second_group = {block.block_id for block in engine.pool.blocks if block.block_hash and block.block_hash[-1] == 1}
    engine.pool.evict_blocks(second_group)
    engine.run(lambda: request.status is RequestStatus.WAITING_FOR_REMOTE_KVS)


@pytest.mark.parametrize("model", [WINDOW, RECURRENT], ids=["window", "state"])
def test_an_abort_during_a_siblings_load_leaves_no_wrong_kv(engines, model):
    """`answer-counts-a-load` poisons the store, and `aborted-load-stays-counted` poisons vLLM's own cache."""
    engine = engines(**model, **BESIDE_LATE_SIBLING, save_decode_cache=True, num_blocks=100)
    request = engine.add("first", PROMPT, 40)
    preempt_until_it_loads(engine, request)
    engine.abort("first")
    LateSibling.given_up.add("first")
    engine.assert_right()
    engine.serve("next", [*request.all_token_ids, 7, 8, 9])
    engine.assert_right()


@since(35)
def test_an_abort_during_our_own_failing_load_leaves_no_wrong_state_in_vllms_cache(engines):
    other, engine = (engines(**RECURRENT, save_decode_cache=True, num_blocks=100) for _ in range(2))
    for answer in (16, 20):
        other.serve(str(answer), PROMPT, answer)
    request = engine.add("first", PROMPT, 40)
    engine.run(lambda: request.num_output_tokens > 0)
    engine.clients["rank0"].add(Fault(operation="get", gate=(gate := Gate())))
    preempt_until_it_loads(engine, request)
    engine.abort("first")
    engine.forget_objects()
    gate.open()
    engine.run_to_idle()
    engine.serve("next", [*request.all_token_ids, 7, 8, 9])
    engine.assert_right()


@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("window", [None, 2, 6, 8])
def test_an_answer_of_any_length_hits(engines, window, depth):
    """vLLM frees the blocks behind the last token's window. With two steps in flight, the last hash comes after the last step."""
    model = {"windows": (None, window), "save_decode_cache": True, "num_blocks": 100}
    first, second = (engines(**model, depth=depth) for _ in range(2))
    for answer in range(15, 19):
        name = str(answer)
        first.serve(name, [answer, *PROMPT[1:]], answer)
        assert second.serve(name, [*first.requests[name].all_token_ids, 7]) == 20
    first.assert_idle()
    second.assert_outputs()


def test_a_kept_window_does_not_stop_a_reset_of_running_requests(engines):
    engine = engines(windows=(None, 2), save_decode_cache=True)
    request = engine.add("first", PROMPT, 30)
    engine.run(lambda: request.num_output_tokens >= 17)
    engine.scheduler.set_pause_state(PauseState.PAUSED_ALL)
    engine.run(lambda: not engine.connector.has_pending_push_work())
    assert engine.scheduler.reset_prefix_cache(reset_running_requests=True)
    engine.scheduler.set_pause_state(PauseState.UNPAUSED)
    engine.assert_right()
