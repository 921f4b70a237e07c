"""The contract of `vllm_glue/`: each event fires when vLLM's own core, scheduler and block pool do what it stands for."""

import inspect
from dataclasses import replace
from functools import partial
from operator import attrgetter
from unittest import mock

import pytest
from vllm.lora.request import LoRARequest

from kvledger.vllm_glue import empty_steps, reach
from kvledger.vllm_glue.empty_steps import RESET_WAIT_S
from kvledger.vllm_glue.engine import Engine
from kvledger.vllm_glue.patches import Events
from kvledger_conformance.engine.compat import STATE
from tests.support.cores import start_under_core
from tests.support.late_sibling import TWO_KVLEDGERS
from tests.support.limits import HANG_S
from tests.support.live import PROMPT

pytestmark = [pytest.mark.vllm_contract, pytest.mark.vllm_interface]


@pytest.fixture
def start(engines, monkeypatch):
    """Makes an engine. `heard` has the events that its first connector has got, and `adapters` each connector's `Engine`."""
    listen = Engine.listen
    adapters, spies = [], []

    def listen_and_note(adapter, events):
        spy = mock.Mock(wraps=events)
        adapters.append(adapter)
        spies.append(spy)
        listen(adapter, Events(*(getattr(events, name) and getattr(spy, name) for name in Events._fields)))

    def make(**facts):
        engine = start_under_core(engines, **facts)
        engine.adapters, engine.heard, engine.spies = adapters, spies[0], spies
        engine.heard.reset_mock()
        return engine

    monkeypatch.setattr(Engine, "listen", listen_and_note)
    monkeypatch.setattr(empty_steps, "RESET_WAIT_S", HANG_S)
    return make


def arguments_of(event):
    return [call.args for call in event.call_args_list]


def test_these_are_all_patches_of_an_engine(start, monkeypatch):
    bind, patched = Engine.bind, []

    def bind_and_look(adapter, manager, connector):
        """The test's own engine adds further wrappers later."""
        bind(adapter, manager, connector)
        core = reach.engine_core()
        for owner in core, core.model_executor, reach.scheduler(), manager, manager.block_pool:
            methods = [name for name in vars(owner) if callable(getattr(type(owner), name, None))]
            patched.append(sorted(methods))

    monkeypatch.setattr(Engine, "bind", bind_and_look)
    start()
    assert patched == [
        ["reset_prefix_cache", "step", "step_with_batch_queue"],
        ["collective_rpc"],
        ["update_from_output"],
        [],
        ["cache_full_blocks", "cache_partial_block", "get_new_blocks", "move_block_hashes", "reset_prefix_cache"],
    ]


def test_the_facts_are_those_of_the_scheduler(start):
    engine = start(ranks=2, policy="priority", max_num_batched_tokens=48)
    facts = engine.adapters[0].facts
    assert facts == replace(facts, ranks=2, steps_in_flight=2, step_tokens=48, is_by_priority=True, loads_ahead=False)
    assert facts == replace(facts, is_only_connector=True, defers_frees=True, has_queue=True, has_one_stage=True)
    engine.core.set_weight_version("v2")
    assert engine.adapters[0].weight_version() == "v2"


@pytest.mark.parametrize("shape", [{}, {"windows": (None, 8)}, {"windows": (None, STATE), "unit": 2}], ids=str)
def test_no_block_is_used_or_gets_a_hash_without_an_event(start, shape):
    engine = start(num_blocks=99, **shape)
    heard, blocks = engine.heard.pool, engine.pool.blocks
    moves = 0
    for number, prompt in enumerate([PROMPT, [*PROMPT, 1, 2, 3], [*PROMPT, 1, 2, 4, 5, 6]]):
        request = engine.add(str(number), prompt, 9)
        while not request.is_finished():
            hashes = [block.block_hash for block in blocks]
            empty = [block for block in blocks if not block.ref_cnt and block.block_hash is None]
            heard.reset_mock()
            engine.step()
            allocated = {block for (ids,) in arguments_of(heard.allocated) for block in ids}
            assert {block.block_id for block in empty if block.ref_cnt and not block.is_null} <= allocated
            assert allocated <= {block.block_id for block in empty}
            hashed = {block for _, ids, _ in arguments_of(heard.hashed) for block in ids}
            hashed |= {target for _, target in arguments_of(heard.moved)}
            assert {one.block_id for one in blocks if one.block_hash not in (None, hashes[one.block_id])} <= hashed
            assert all(who is request and end <= who.num_tokens for who, _, end in arguments_of(heard.hashed))
            moves += heard.moved.call_count
    assert len(engine.pool.cached_block_hash_to_block) > 5
    assert bool(moves) == ("unit" in shape)


def test_each_step_ends_once_in_order_and_before_vllm_uses_its_output(start):
    engine = start()
    request = engine.add("a", PROMPT, 3)
    answered = []
    engine.heard.step_ended.side_effect = lambda _: answered.append(request.num_output_tokens) or mock.DEFAULT
    with mock.patch.object(engine, "launch", wraps=engine.launch) as launch:
        engine.step()
        assert (launch.call_count, answered) == (1, [])
        engine.run_to_idle()
    ended = [id(output) for (output,) in arguments_of(engine.heard.step_ended)]
    assert ended == [id(output) for (output,) in arguments_of(launch)]
    assert answered[:3] == [0, 1, 2]


@pytest.mark.parametrize("reset_connector", [False, True])
@pytest.mark.parametrize("is_idle", [False, True])
def test_each_reset_is_told_before_and_after_with_its_result(start, reset_connector, is_idle):
    engine = start()
    engine.add("a", PROMPT)
    engine.run_to_idle() if is_idle else engine.step()
    cached = []
    for event in engine.heard.before_reset, engine.heard.after_reset:
        event.side_effect = lambda *_: cached.append(len(engine.pool.cached_block_hash_to_block))
    assert engine.core.reset_prefix_cache(reset_connector=reset_connector) == is_idle
    assert cached == [5, 0 if is_idle else 5]
    assert arguments_of(engine.heard.after_reset) == [(is_idle,)]


def test_each_call_to_the_ranks_is_told_before_and_after_with_its_result(start, tmp_path):
    engine = start(read_only_calls=["reads"])
    adapter = LoRARequest("style", 1, str(tmp_path))
    engine.core.add_lora(adapter)
    engine.core.remove_lora(1)
    engine.core.collective_rpc("reads")
    with pytest.raises(RuntimeError, match="fails"):
        engine.core.collective_rpc("fails", args=(1,), kwargs={"more": 2})
    assert [call.args for call in engine.heard.mock_calls if isinstance(call.args[0], str)] == [
        ("add_lora", (adapter,)),
        ("add_lora", (adapter,), True),
        ("remove_lora", (1,)),
        ("remove_lora", (1,), True),
        ("reads", ()),
        ("fails", (1, 2)),
        ("fails", (1, 2), False),
    ]


@pytest.mark.parametrize("is_asked", [False, True])
def test_an_engine_in_a_program_steps_on_until_its_last_save_may_start(start, is_asked):
    engine = start()
    if not is_asked:
        engine.heard.needs_step.return_value = False
    engine.run(engine.add("a", PROMPT, 1).is_finished)
    assert bool(engine.ranks[0].connector.rank_side.view().held) != is_asked


def test_a_reset_makes_empty_steps_while_a_transfer_holds_blocks(start):
    engine = start()
    engine.serve("a", PROMPT)
    held = engine.pool.get_new_blocks(1)

    def holds_blocks():
        if held and engine.heard.holds_blocks.call_count == 5:
            engine.pool.free_blocks([held.pop()])
        return bool(held)

    engine.heard.reset_mock()
    engine.heard.holds_blocks.side_effect = holds_blocks
    with mock.patch.object(engine.connector, "has_pending_push_work", side_effect=lambda: bool(held)):
        assert engine.core.reset_prefix_cache()
    assert {output.total_num_scheduled_tokens for (output,) in arguments_of(engine.heard.step_ended)} == {0}


@pytest.mark.parametrize(
    ("job_s", "backlog_s", "succeeds", "waited_s"),
    [
        pytest.param(1, 5, True, 5, id="a healthy backlog"),
        pytest.param(3, 5, False, 2, id="a store that hangs"),
        pytest.param(1, 100, False, 30, id="a store that crawls"),
    ],
)
def test_a_reset_waits_while_jobs_keep_ending(start, monkeypatch, job_s, backlog_s, succeeds, waited_s):
    """Each step takes a second."""
    engine = start()
    engine.serve("a", PROMPT)
    assert engine.heard.ended_jobs() == engine.connector.snapshot()["store_jobs"]["done"] > 0
    held = engine.pool.get_new_blocks(1)

    def now_s():
        return engine.heard.step_ended.call_count

    def holds_blocks():
        if held and now_s() >= backlog_s:
            engine.pool.free_blocks([held.pop()])
        return bool(held)

    monkeypatch.setattr(empty_steps, "RESET_WAIT_S", RESET_WAIT_S)
    monkeypatch.setattr(empty_steps, "running_time", now_s)
    engine.heard.reset_mock()
    engine.heard.holds_blocks.side_effect = holds_blocks
    engine.heard.ended_jobs.side_effect = lambda: now_s() // job_s
    with mock.patch.object(engine.connector, "has_pending_push_work", side_effect=lambda: bool(held)):
        assert engine.core.reset_prefix_cache() is succeeds
    assert waited_s <= now_s() <= waited_s + 1  # a step may be in flight
    engine.pool.free_blocks(held)


def test_a_stopped_queue_admits_nobody_for_one_step_and_running_requests_go_on(start):
    engine = start()
    running = engine.add("running", [1, 2], 9)
    engine.run(lambda: running.num_output_tokens)
    engine.add("waiting", [3, 4])
    assert engine.adapters[0].free_places() == engine.shape.max_num_seqs - 1
    engine.adapters[0].stop_admissions()
    assert set(engine.step().num_scheduled_tokens) == {"running"}
    assert set(engine.step().num_scheduled_tokens) == {"running", "waiting"}


def test_two_children_of_a_multi_connector_share_each_wrapper(start):
    engine = start(**TWO_KVLEDGERS)
    assert [adapter.facts.is_only_connector for adapter in engine.adapters] == [False, False]
    depths = [{}, {}]
    for spy, seen in zip(engine.spies, depths, strict=True):
        for name in "pool.allocated", "pool.hashed", "step_ended", "before_reset", "after_rank_call":
            attrgetter(name)(spy).side_effect = partial(note_depth, seen, name)
    engine.serve("a", PROMPT)
    engine.core.reset_prefix_cache()
    engine.core.remove_lora(1)
    assert len(depths[0]) == 5
    assert depths[0] == depths[1]


def note_depth(depths, name, *_):
    """A wrapper around a wrapper would lie deeper in the stack."""
    depths[name] = len(inspect.stack(0))
    return mock.DEFAULT
