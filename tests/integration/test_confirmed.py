"""vLLM's real scheduler takes a step back, or a step fails. The real store must get only blocks that were computed."""

from types import SimpleNamespace
from unittest import mock

import pytest
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.outputs import ModelRunnerOutput

from kvledger_conformance.engine.compat import STATE
from kvledger_conformance.engine.engine import Engine
from kvledger_conformance.properties import WRONG_KV
from tests.support.live import PROMPT
from tests.support.releases import since, until

pytestmark = pytest.mark.vllm_interface

DOCUMENT = list(range(100, 154))
KINDS = {
    "staged": {},
    "direct": {"transfer_mode": "direct"},
    "two ranks": {"ranks": 2},
    "window": {"windows": (None, 6)},
    "state": {"windows": (None, STATE)},
    "draft": pytest.param({"draft": True}, marks=until(33)),  # later releases refuse a draft on a CPU
}
each_kind = pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)


def faults(engine):
    return engine.connector.snapshot()["faults"]


def take_a_step_back(engines, **kind):
    """An urgent request needs a block, and vLLM preempts the document after it has scheduled the document's step."""
    engine = engines(policy="priority", num_blocks=16, max_model_len=60, max_num_batched_tokens=24, **kind)
    engine.scheduler.scheduler_config.long_prefill_token_threshold = 12
    document = Engine.add(engine, "document", DOCUMENT, 2, priority=1)
    engine.run(lambda: document.num_computed_tokens > 0)
    Engine.add(engine, "urgent", list(range(300, 312)), 2, priority=0)
    return engine


@pytest.mark.parametrize("mode", ["staged", "direct"])
def test_after_a_step_was_taken_back_both_engines_answer_rightly(engines, mode):
    first = take_a_step_back(engines, transfer_mode=mode, max_pinned_blocks=15)
    first.assert_right()
    assert set(faults(first)) == {"step taken back"}
    second = engines(max_model_len=60, transfer_mode=mode)
    assert second.serve("later", DOCUMENT) == 52
    second.assert_outputs()


def test_the_store_stays_right_even_if_vllm_keeps_the_hashes_of_that_step(engines):
    first = take_a_step_back(engines)
    first.past = WRONG_KV  # this engine's own answer is wrong then
    with mock.patch.object(first.pool, "evict_blocks"):
        first.run_to_idle()
    assert first.poisoned() == []
    assert "unconfirmed blocks" in faults(first)
    first.assert_idle()


def fail_a_step(engine):
    """The forward returns with wrong KV, and the step's output raises. Returns what the ranks have told the connector."""
    engine.weights += 1
    with (
        mock.patch.object(engine, "past", WRONG_KV),
        mock.patch.object(engine.scheduler, "update_from_output", side_effect=ConnectionError) as update,
        pytest.raises(ConnectionError),
    ):
        engine.step()
    engine.weights -= 1
    assert update.call_args.args[0].num_scheduled_tokens
    return update.call_args.args[1].kv_connector_output


@each_kind
def test_nothing_of_a_failed_step_is_saved_or_stays_cached(engines, kind):
    """vLLM 0.32 recovers so: it aborts all requests, and keeps their hashes."""
    first = engines(**kind)
    first.add("failed", [*PROMPT, 7])
    fail_a_step(first)
    first.abort("failed")
    first.run_to_idle()
    assert first.stored_keys() == []
    assert len(first.pool.cached_block_hash_to_block) == 0
    assert set(faults(first)) == {"step failed"}
    first.serve("again", [*PROMPT, 7])
    first.assert_outputs()
    first.assert_idle()
    assert engines(**kind).serve("later", [*PROMPT, 7, 8]) >= 16


def test_a_failed_step_leaves_no_file(engines, tmp_path):
    first = engines(disk_dir=str(tmp_path))
    first.add("failed", PROMPT)
    fail_a_step(first)
    first.abort("failed")
    first.run_to_idle()
    first.await_files()
    assert engines(disk_dir=str(tmp_path)).serve("later", PROMPT) == 0


def test_a_request_that_hits_the_blocks_of_a_failed_step_saves_nothing(engines):
    first = engines()
    first.add("failed", PROMPT)
    fail_a_step(first)
    first.abort("failed")
    first.past = WRONG_KV  # kvledger hears of the failure only with the next output
    first.serve("on top", [*PROMPT, *range(9)])
    assert first.computed["on top"] < len(PROMPT)
    assert first.stored_keys() == []
    assert len(first.pool.cached_block_hash_to_block) == 0
    first.assert_idle()


def test_the_steps_before_a_failed_step_are_saved(engines):
    first = engines(max_num_batched_tokens=8)
    first.add("failed", PROMPT)
    first.step()
    said = fail_a_step(first)
    first.abort("failed")
    salvaged = ModelRunnerOutput([], {}, kv_connector_output=said)
    first.scheduler.update_from_output(SchedulerOutput.make_empty(), salvaged)
    first.assert_right()
    assert engines().serve("later", PROMPT) == 8


@since(36)
def test_vllms_own_eviction_after_a_failed_step_is_no_fault_of_the_pins(engines):
    from vllm.v1.fault_tolerance.engine_core_sentinel import EngineCoreSentinel

    first = engines()
    first.add("failed", PROMPT)
    fail_a_step(first)
    EngineCoreSentinel._clear_contaminated_blocks(SimpleNamespace(engine=first))
    first.abort("failed")
    first.assert_right()
    assert set(faults(first)) == {"step failed"}


@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("unit", [0, 1], ids=["whole blocks", "tails"])
def test_ordinary_turns_lose_no_block(engines, depth, unit):
    """Requests hit the blocks of their own step, of an aborted request, of an answer and of a load."""
    kind = {"depth": depth, "unit": unit, "windows": (None, STATE), "num_blocks": 99}
    for engine in engines(**kind), engines(**kind):
        requests = [engine.add(str(number), [*PROMPT, 1, 2, number], 9) for number in range(3)]
        engine.step()
        engine.abort("0")
        engine.run_to_idle()
        engine.serve("next turn", [*requests[1].all_token_ids, 5, 6])
        engine.assert_outputs()
        assert faults(engine) == {}
