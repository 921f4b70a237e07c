"""What changes the KV without a trace in vLLM's block hashes, in vLLM's real scheduler with a real store."""

import contextlib
import gc
import weakref
from types import SimpleNamespace
from unittest import mock

import pytest
from vllm import SamplingParams
from vllm.lora.request import LoRARequest
from vllm.v1.engine.core import EngineCore
from vllm.v1.executor.abstract import Executor
from vllm.v1.request import Request, RequestStatus

from harness.faults import Fault
from kvledger.mooncake.codes import Code
from kvledger.vllm_glue import patches
from tests.support.cores import give_core
from tests.support.live import PROMPT
from tests.unit.identity.engines import make_adapter

pytestmark = [pytest.mark.vllm_contract, pytest.mark.vllm_interface]

SHIFTED = {"kv_transfer_params": {"mrope_position_delta": -18}}


def request(engine, name, extra=None, tokens=PROMPT, **fields):
    params = SamplingParams(temperature=0, max_tokens=1, ignore_eos=True, extra_args=extra)
    return Request(name, list(tokens), params, None, block_hasher=engine.hasher, **fields)


def test_a_request_with_shifted_positions_shares_with_nobody(engines):
    engine = engines()
    engine.submit(request(engine, "shifted", SHIFTED))
    engine.run_to_idle()
    assert engine.stored_keys() == []
    assert engine.connector.snapshot()["faults"] == {"request not named by its hashes": 1}

    engine.submit(request(engine, "plain"))
    engine.run_to_idle()
    assert engine.computed["plain"] == len(PROMPT), "no block of the first request comes from vLLM's cache"

    other = engines()
    other.submit(request(other, "shifted", SHIFTED))
    assert (other.run_to_idle(), other.serve("plain", PROMPT)) == (0, 16)


def test_a_later_input_of_a_session_cannot_shift_positions(engines):
    engine, session = engines(), None
    for extra in (None, SHIFTED):
        chunk = request(engine, "s", extra, resumable=True)
        if session is None:
            engine.submit(session := chunk)
        else:
            engine.scheduler.add_request(chunk)
            engine.note_prefixes()
        engine.run(lambda session=session: session.status is RequestStatus.WAITING_FOR_STREAMING_REQ)
    assert session.sampling_params.extra_args == {"kv_transfer_params": {}}
    assert chunk.sampling_params.extra_args["kv_transfer_params"], "other requests may have the same parameters"


def test_blocks_are_stored_inside_a_callers_except_block(engines):
    engine = engines()
    try:
        raise KeyError("of the caller")
    except KeyError:
        engine.serve("a", PROMPT)
    assert len(engine.stored_keys()) == 5


def test_tokens_of_a_failed_load_do_not_count_as_cached(engines):
    first = engines()
    first.serve("a", PROMPT)
    engine = engines()
    engine.serve("local", PROMPT[:5])
    engine.clients["rank0"].add(Fault(operation="get", code=int(Code.OBJECT_NOT_FOUND), positions=frozenset({1})))
    counted = engine.add("b", PROMPT).prefill_stats
    engine.run_to_idle()
    assert engine.loaded["b"] == 12
    assert (counted.num_local_cached_tokens, counted.num_external_cached_tokens) == (4, 4)
    assert (counted.num_cached_tokens, counted.num_computed_tokens) == (8, 12)


# -- calls to the ranks ----------------------------------------------------


class NoRanks:
    """vLLM's executor.

    The harness's ranks have no model, so a call ends here. `tests/real/e2e/test_changed_engine.py` has a model.
    """

    add_lora, remove_lora = Executor.add_lora, Executor.remove_lora

    def collective_rpc(self, method, timeout=None, args=(), kwargs=None):
        if kwargs and kwargs.get("fails"):
            raise RuntimeError(method)
        return [True]


def core_of(engine):
    """vLLM's EngineCore, watched as at a real start."""
    core = engine.watched_core = object.__new__(EngineCore)
    core.scheduler = engine.scheduler
    core.model_executor, core._weight_version = NoRanks(), "default"
    give_core(engine.connector.scheduler_side, core, adapters=SimpleNamespace(max_cpu_loras=2))
    return core


def test_an_adapter_that_is_replaced_under_a_waiting_request_is_stored_no_more(engines, tmp_path):
    engine, old, new = engines(), make_adapter(tmp_path / "v1"), make_adapter(tmp_path / "v2", scale=2)
    core = core_of(engine)
    core.add_lora(LoRARequest("style", 1, str(old)))
    engine.submit(request(engine, "waits", lora_request=LoRARequest("style", 1, str(old))))
    core.add_lora(LoRARequest("style", 1, str(new), load_inplace=True))
    engine.run_to_idle()
    assert engine.stored_keys() == []
    engine.serve_with("new", PROMPT, adapter=new)
    assert engines().serve_with("new", PROMPT, adapter=new) == 16

    core.remove_lora(1)
    engine.serve_with("third", PROMPT, adapter=make_adapter(tmp_path / "v3", scale=3))
    assert len(engine.stored_keys()) == 10


def test_an_adapter_whose_files_change_before_its_first_request_is_not_stored(engines, tmp_path):
    engine, adapter = engines(), make_adapter(tmp_path / "a")
    core_of(engine).add_lora(LoRARequest("style", 1, str(adapter)))
    engine.serve_with("a", PROMPT, adapter=make_adapter(adapter, scale=2))
    assert engine.stored_keys() == []


def test_an_adapter_that_takes_the_number_of_one_that_new_weights_have_dropped_is_not_taken_for_it(engines, tmp_path):
    engine, old, new = engines(), make_adapter(tmp_path / "v1"), make_adapter(tmp_path / "v2", scale=2)
    core = core_of(engine)
    core.add_lora(LoRARequest("style", 1, str(old)))
    core.collective_rpc("reload_weights")
    engine.serve_with("loads its path under the free number", PROMPT, adapter=new)
    engine.serve_with("is computed with the other adapter", PROMPT, adapter=old)
    assert engine.stored_keys() == []


@pytest.mark.parametrize(
    ("method", "arguments", "hit"),
    [("update_weights", {"fails": True}, 0), ("reload_weights", {}, 0), ("sleep", {"level": 1}, 16)],
)
def test_new_weights_without_a_version_end_the_sharing(engines, method, arguments, hit):
    engines().serve("a", PROMPT)
    engine = engines()
    with pytest.raises(RuntimeError) if "fails" in arguments else contextlib.nullcontext():
        core_of(engine).collective_rpc(method, kwargs=arguments)
    assert engine.serve("a", PROMPT) == hit


def test_new_weights_under_a_cache_in_use_stop_the_stores(engines):
    engine = engines()
    core = core_of(engine)
    engine.serve("a", PROMPT)
    core.collective_rpc("update_weights")
    engine.serve("b", [*PROMPT, *range(300, 308)])
    assert len(engine.stored_keys()) == 5
    assert "weights changed" in engine.connector.snapshot()["faults"]


def test_watching_does_not_keep_the_executor_and_its_model_alive():
    core, calls = SimpleNamespace(model_executor=NoRanks()), []
    for child in "ab":  # two connectors under MultiConnector
        events = mock.Mock(after_rank_call=lambda *_, child=child: calls.append(child))
        patches.listen(core.model_executor, patches.on_rank_call, events)
    core.model_executor.collective_rpc("sleep")
    executor = weakref.ref(core.model_executor)
    gc.disable()
    try:
        del core.model_executor
        assert (calls, executor()) == (["a", "b"], None)
    finally:
        gc.enable()
