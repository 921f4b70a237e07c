"""What vLLM 0.34 and later ask of a connector, behind vLLM's real scheduler, on a real store."""

import copy
from collections.abc import Callable
from typing import Any

import pytest
from vllm import SamplingParams
from vllm.config import SpeculativeConfig, VllmConfig
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.v1.request import Request

from kvledger.cache.drafts import hashes_what_drafts_read
from kvledger.keys import parse_key
from kvledger.mooncake.codes import Code
from kvledger_conformance.engine import compat, hooks
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, SHAPE, LiveEngine
from tests.support.ranks import hold
from tests.support.releases import since
from tests.unit.refusals import refuses

pytestmark = [pytest.mark.vllm_contract, pytest.mark.vllm_interface]


def configure(monkeypatch: pytest.MonkeyPatch, change: Callable[[Any], None]) -> None:
    """Changes vLLM's configuration for the engines that follow."""
    make = compat.make_config

    def changed(*args, **kwargs):
        config = make(*args, **kwargs)
        config.scheduler_config = copy.copy(config.scheduler_config)
        change(config)
        return config

    monkeypatch.setattr(compat, "make_config", changed)


@since(34)
def test_a_load_starts_while_the_running_batch_is_full(engines, monkeypatch):
    engines().serve("cold", PROMPT)
    configure(monkeypatch, lambda config: setattr(config.scheduler_config, "max_num_inflight_kv_loads", 2))
    warm = engines(max_num_seqs=1)
    running = warm.add("running", [7, 8], max_tokens=60)
    warm.step()
    warm.add("hit", PROMPT)
    warm.run(lambda: "hit" in warm.loaded)
    assert not running.is_finished()
    warm.assert_right()


def test_a_request_that_cannot_load_does_not_hold_back_the_loads_of_others(engines):
    def may_load(engine: LiveEngine, **params: Any) -> bool:
        return bool(engine.connector.may_load_async(Request("r", PROMPT, SamplingParams(**params), None)))

    assert may_load(engine := engines())
    assert not may_load(engine, prompt_logprobs=1)
    assert not may_load(engine, extra_args={"kv_transfer_params": {"kvledger": {"load": False}}})
    assert not may_load(engines(enable_lookup=False))


def test_only_a_hit_joins_vllms_queue_of_loads(engines):
    engines().serve("stored", PROMPT)
    answers = []
    for prompt in (PROMPT, PROMPT[::-1]):
        engine = engines(lookup_wait_s=2.0)
        answers.append(engine.connector.may_load_async(engine.add("new", prompt)))
    assert answers == [True, False]


def polling(engine: LiveEngine, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The part of vLLM's GPU runner that calls the hooks, around the engine's rank."""
    connector = engine.ranks[0].connector
    monkeypatch.setattr(kv_transfer_state, "_KV_CONNECTOR_AGENT", connector)
    monkeypatch.setattr(connector, "register_kv_caches", lambda _: None)  # the engine has done that
    return hooks.active_connector(engine.scheduler.vllm_config, {})


@since(35)
@pytest.mark.parametrize("windows", [(), (None, 6)])
@pytest.mark.parametrize(("code", "computed"), [(None, 4), (Code.OBJECT_NOT_FOUND, 20)])
def test_a_load_that_ends_after_the_hooks_is_reported_with_that_step(engines, monkeypatch, windows, code, computed):
    engines(windows=windows).serve("cold", PROMPT)
    warm = engines(windows=windows)
    runner, gate = polling(warm, monkeypatch), hold(warm.clients["rank0"], "get", code=code)
    warm.add("a", PROMPT, max_tokens=1)
    warm.run(gate.reached.is_set)

    step = warm.scheduler.schedule()
    runner.pre_forward(step)
    add_results = runner.transfer_results_taker()
    output = compat.runner_output({}, runner.post_forward(set()))
    runner.poll()
    gate.open()
    assert warm.ranks[0].connector.rank_side.wait_idle(HANG_S)
    runner.poll()
    add_results(output)

    assert output.kv_connector_output.finished_recving == {"a"}
    warm.scheduler.update_from_output(step, output)
    del warm.loads["a"]  # the test engine has not seen this step
    assert warm.connector.snapshot()["open_jobs"] == 0
    warm.assert_right()
    assert warm.computed["a"] == computed


@since(35)
def test_a_poll_neither_waits_nor_loses_the_report_of_a_store(engines, monkeypatch):
    """vLLM takes reports from a poll only if a load has ended."""
    engine = engines(transfer_mode="direct")
    side = engine.ranks[0].connector.rank_side
    runner, gate = polling(engine, monkeypatch), hold(engine.clients["rank0"], "put")
    engine.add("a", PROMPT, max_tokens=1)
    engine.run(gate.reached.is_set)
    assert not engine.step().num_scheduled_tokens
    waits: list[float] = []
    monkeypatch.setattr(side._ledger, "wait_report", lambda timeout_s, **_: waits.append(timeout_s))
    gate.open()
    assert side.wait_idle(HANG_S)
    runner.poll()
    assert waits == []
    engine.assert_right()


def test_a_cache_that_has_moved_since_its_registration_is_refused(engines):
    connector = engines().ranks[0].connector
    connector.on_kv_cache_ready()
    layer = connector.rank_side.threads.layouts[0].layers[-1]
    layer.tensor.set_(layer.tensor.clone())
    with refuses("kv_caches", layer.name):
        connector.on_kv_cache_ready()


@pytest.fixture
def drafting(engines, monkeypatch) -> Callable[[], LiveEngine]:
    """Makes engines that are configured as with EAGLE: a block depends on the next token, and vLLM's hash covers it."""
    monkeypatch.setattr(VllmConfig, "num_prefill_lookahead_tokens", 1)
    configure(monkeypatch, lambda config: setattr(config, "num_hash_lookahead_tokens", 1))
    return engines


def test_a_drafts_cached_block_is_trusted_only_where_vllm_cannot_turn_its_lookahead_hashes_off():
    config = copy.copy(compat._base_config(SHAPE))
    config.speculative_config = object.__new__(SpeculativeConfig)
    assert hashes_what_drafts_read(config) == (compat.RELEASE >= (0, 35))


@since(34)
def test_the_lookahead_hashes_of_vllm_are_the_names(drafting):
    cold = drafting()
    cold.serve("a", PROMPT)
    assert {parse_key(key).block_hash for key in cold.plain_keys()} == set(cold.requests["a"].block_hashes)
    cold.assert_right()
    assert drafting().serve("same next token", PROMPT[:17]) == 16
    assert drafting().serve("another next token", [*PROMPT[:16], 7]) == 12


@since(34)
@pytest.mark.parametrize("salt", [None, "salt"])
def test_events_of_the_store_describe_lookahead_hashes_as_vllm_does(drafting, monkeypatch, salt):
    engine = drafting()
    engine.pool.enable_kv_cache_events = True
    engine.connector.bind_kv_cache_manager(engine.scheduler.kv_cache_manager)
    events = []
    monkeypatch.setattr(engine.scheduler.kv_event_publisher, "publish", lambda batch: events.extend(batch.events))
    request = Request("a", PROMPT[:17], SamplingParams(max_tokens=1), None, cache_salt=salt, block_hasher=engine.hasher)
    engine.submit(request)
    engine.run_to_idle()
    theirs, ours = events
    assert (theirs.medium, ours.medium) == ("GPU", "CPU")
    assert ours.lookahead_token_ids == [[token] for token in PROMPT[4::4]]
    for name in ("block_hashes", "token_ids", "extra_keys", "lookahead_token_ids"):
        assert getattr(ours, name) == getattr(theirs, name)
