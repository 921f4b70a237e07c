"""Receipts, as vLLM's real scheduler hands them to the front end. vLLM's count of cached tokens judges each receipt."""

import time

import pytest
from vllm import SamplingParams
from vllm.v1.request import Request, RequestStatus

from harness.faults import Fault
from kvledger.expiry import periods
from kvledger.mooncake.codes import Code
from kvledger.scheduler import receipts
from kvledger.scheduler.lookup.load_cost import LoadCost
from kvledger.tiers.disk.tier import DiskTier
from kvledger_conformance.engine.compat import STATE
from kvledger_conformance.engine.oracle import LAYERS
from tests.support.customers import await_first_reading
from tests.support.late_sibling import BESIDE_LATE_SIBLING, TWO_KVLEDGERS, LateSibling
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, SHAPE
from tests.support.ranks import hold

pytestmark = pytest.mark.vllm_interface

KEY = "kvledger_receipt"
ASKS = {"kvledger": {"receipt": True}}
LONGER = [*PROMPT, *range(300, 312)]
BLOCK_BYTES = len(LAYERS) * SHAPE.block_size * 8


class Front:
    """Sends requests, and hears the engine's outputs. All requests have the same id."""

    def __init__(self, engine):
        self.engine = engine
        self.outputs = []
        self._update = engine.scheduler.update_from_output
        engine.scheduler.update_from_output = self._hear

    def _hear(self, *arguments):
        by_client = self._update(*arguments)
        self.outputs += [output for batch in by_client.values() for output in batch.outputs]
        return by_client

    def make(self, prompt, transfer=ASKS, answer=1, **fields):
        params = SamplingParams(max_tokens=answer, ignore_eos=True, extra_args={"kv_transfer_params": dict(transfer)})
        return Request("r", list(prompt), params, None, block_hasher=self.engine.hasher, **fields)

    def send(self, *arguments, **fields):
        self.outputs.clear()
        request = self.make(*arguments, **fields)
        self.engine.submit(request)
        return request

    def parameters(self):
        self.engine.run_to_idle()
        return self.outputs[-1].kv_transfer_params

    def receipt(self):
        receipt = self.parameters()[KEY]
        counted = self.outputs[0].prefill_stats
        assert receipt["tokens"] == counted.num_prompt_tokens
        assert receipt["from_vllm"] == counted.num_local_cached_tokens
        assert receipt["from_store"] + receipt["from_other_connector"] == counted.num_external_cached_tokens
        assert receipt["computed"] == counted.num_computed_tokens
        return receipt

    def ask(self, *arguments):
        self.send(*arguments)
        return self.receipt()


@pytest.fixture
def reader(engines):
    """Makes an engine whose store has `PROMPT`."""

    def make(**settings):
        engines(**settings).serve("writer", PROMPT)
        return Front(engines(**settings))

    return make


def told(receipt):
    return tuple(receipt[name] for name in ("from_vllm", "from_store", "computed", "reason"))


def test_a_receipt_splits_the_prompt_among_the_tiers(engines, tmp_path):
    writer = engines(disk_dir=str(tmp_path))
    writer.serve("files", PROMPT)
    writer.await_files()
    writer.forget_objects()
    engines().serve("memory", PROMPT[:9])
    front = Front(engines(disk_dir=str(tmp_path)))
    assert told(front.ask(PROMPT[:5])) == (0, 4, 1, "full_hit")
    assert front.ask(LONGER) == {
        "tokens": 32,
        "from_vllm": 4,
        "from_store": 16,
        "from_memory": 4,
        "from_disk": 12,
        "from_other_connector": 0,
        "computed": 12,
        "reason": "no_hit",
        "accepted_tokens": 32,
        "in_memory": False,
        "kept_tokens": 0,
        "kept_s": 0,
        "expires_in_s": None,
    }
    assert told(front.ask(LONGER)) == (28, 0, 4, "full_hit")


def test_only_a_request_that_asks_gets_a_receipt(reader):
    front = reader(log_requests=True)
    answer = {KEY: front.ask(PROMPT)}
    for transfer in ({}, {"kvledger": {"receipt": False}}, answer):
        front.send(PROMPT, transfer)
        assert front.parameters() is None
    assert front.engine.connector.snapshot()["faults"] == {}


@pytest.mark.parametrize("cause", ["too_short", "too_slow", "no_state", "load_failed"])
def test_a_right_guess_that_is_not_loaded_gets_the_receipt_of_a_wrong_guess(reader, monkeypatch, cause):
    settings = {"too_short": {"min_load_tokens": 17}, "no_state": {"windows": (None, STATE)}}
    front = reader(**settings.get(cause, {}))
    if cause == "too_slow":
        monkeypatch.setattr(LoadCost, "pays", lambda *_, **__: False)
    if cause == "load_failed":
        front.engine.clients["rank0"].add(Fault(operation="get", code=int(Code.OBJECT_NOT_FOUND)))
    request = front.send([*PROMPT[:8], *range(200, 210)])
    state = front.engine.connector.scheduler_side._requests[request]
    assert front.receipt() == front.ask(range(400, 418))
    assert (state.sources.reason.name.lower(), state.sources.stored) == (cause, 8), "the record learns more"


def test_of_a_failed_load_only_the_blocks_before_the_gap_count(reader):
    front = reader()
    front.engine.clients["rank0"].add(Fault(operation="get", code=int(Code.OBJECT_NOT_FOUND), positions=frozenset({1})))
    assert told(front.ask(PROMPT)) == (0, 4, 16, "no_hit")


def test_a_store_that_fails_the_lookup_is_the_reason(reader):
    front = reader()
    front.engine.clients["lookup"].add(Fault(operation="exists", code=int(Code.RPC_FAIL)))
    assert told(front.ask(PROMPT)) == (0, 0, 20, "no_answer")


@pytest.mark.parametrize("role", ["kv_both", "kv_consumer"])
def test_an_engine_that_does_not_load_says_so(engines, role):
    front = Front(engines(enable_lookup=False, role=role))
    assert told(front.ask(PROMPT)) == (0, 0, 20, "loads_off")
    assert told(front.ask(LONGER)) == (20, 0, 12, "loads_off")


def test_refused_options_are_the_reason(reader):
    assert told(reader().ask(PROMPT, {"kvledger": {"receipt": True, "stroe": False}})) == (0, 0, 20, "request_option")


@pytest.mark.parametrize("windows", [(), (None, STATE)])
def test_a_preemption_leaves_the_receipt_of_the_first_prefill(reader, windows):
    front = reader(windows=windows)
    request = front.send(LONGER, answer=20)
    front.engine.run(lambda: request.num_output_tokens > 1)
    front.engine.scheduler.running.remove(request)
    front.engine.scheduler._preempt_request(request, 0.0)
    assert front.receipt()["from_store"] >= 16
    assert request.num_preemptions == 1


def test_an_abort_during_the_load_leaves_nothing_to_the_next_request_with_that_id(reader):
    front = reader()
    gate = hold(front.engine.clients["rank0"], "get")
    request = front.send(PROMPT)
    front.engine.run(lambda: request.status is RequestStatus.WAITING_FOR_REMOTE_KVS)
    front.engine.abort("r")
    gate.open()
    front.engine.run_to_idle()
    assert told(front.ask(range(400, 418))) == (0, 0, 18, "no_hit")


def test_the_receipt_of_a_session_is_that_of_its_first_input(reader):
    front = reader()
    front.send(PROMPT, resumable=True)
    front.engine.scheduler.add_request(front.make(range(300, 303), resumable=True))
    front.engine.scheduler.add_request(front.make([1]))
    assert told(front.receipt()) == (0, 16, 4, "full_hit")


def test_a_sibling_keeps_its_parameters_even_if_it_returns_those_of_the_request(engines, monkeypatch):
    def echo(_self, request, _blocks):
        return False, dict(request.kv_transfer_params)

    monkeypatch.setattr(LateSibling, "request_finished_all_groups", echo)
    front = Front(engines(**BESIDE_LATE_SIBLING))
    sent = ASKS | {"remote_block_ids": [1, 2]}
    front.send(PROMPT, sent)
    receipt = front.ask(PROMPT, front.parameters())
    assert told(receipt) == (16, 0, 4, "full_hit")
    assert front.parameters() == sent | {KEY: receipt}


def test_of_two_kvledgers_in_one_engine_the_first_gives_the_receipt(engines):

    engines().serve("writer", PROMPT)
    receipt = Front(engines(**TWO_KVLEDGERS)).ask(PROMPT)
    assert (receipt["from_other_connector"], receipt["reason"]) == (16, "full_hit")


def asking(**options):
    return {"kvledger": {"receipt": True, **options}}


def promised(receipt):
    return receipt["accepted_tokens"], receipt["kept_tokens"], receipt["kept_s"]


@pytest.mark.parametrize("model", [{}, {"windows": (None, 4)}, {"windows": (None, STATE)}], ids=str)
@pytest.mark.parametrize("tokens", [3, 20, 23])
@pytest.mark.parametrize("options", [{}, {"max_store_tokens": 9}, {"store": False}, {"stroe": False}], ids=str)
def test_another_engine_hits_the_accepted_tokens(engines, model, tokens, options):
    receipt = Front(engines(**model)).ask(LONGER[:tokens], asking(keep="10m", **options))
    # Only some releases of vLLM keep the window at the very end of a prompt, so a receipt does not promise it.
    more = [] if model == {"windows": (None, 4)} else [1, 2]
    hit = engines(**model).serve("again", [*LONGER[:tokens], *more])
    assert promised(receipt) == (hit, hit, 600 if hit else 0)


def test_a_receipt_does_not_show_whether_the_store_had_the_accepted_tokens(reader):
    front = reader()
    for keep in (True, "10m"):
        asks = asking(load=False, keep=keep)
        assert front.engine.scheduler.reset_prefix_cache()
        assert front.ask(PROMPT, asks) == front.ask(range(400, 420), asks)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, (20, 20, 86_400)),
        ({"max_kept_bytes": 2 * BLOCK_BYTES}, (20, 8, 86_400)),
        ({"max_kept_bytes": 0}, (20, 0, 0)),
        ({"enable_lookup": False}, (20, 0, 0)),
        ({"role": "kv_consumer"}, (0, 0, 0)),
        ({"write_policy": "write_back"}, (20, 20, 86_400)),
        ({"windows": (None, STATE), "max_kept_bytes": 2 * BLOCK_BYTES}, (20, 0, 0)),
    ],
    ids=str,
)
def test_a_receipt_tells_what_the_engine_grants_of_a_keep(engines, settings, expected):
    assert promised(Front(engines(**settings)).ask([*PROMPT, 1], asking(keep="48h"))) == expected


def test_an_engine_that_does_not_save_keeps_what_it_has_loaded(engines):
    engines().serve("writer", PROMPT)
    assert promised(Front(engines(role="kv_consumer")).ask(LONGER, asking(keep=60))) == (0, 20, 60)


def test_nothing_is_accepted_of_a_request_whose_blocks_have_no_names(engines, monkeypatch):
    front = Front(engines())
    monkeypatch.setattr("kvledger.identity.names.is_unshared", lambda _: True)
    assert (promised(front.ask(PROMPT, asking(keep=60))), front.engine.stored_keys()) == ((0, 0, 0), [])


def test_the_save_limit_cuts_the_accepted_tokens(engines):
    front = Front(engines())
    front.engine.connector.scheduler_side.save_limit._memory_bytes = 3 * BLOCK_BYTES
    front.engine.connector.scheduler_side.save_limit._readings.close()  # the master would correct that size
    assert promised(front.ask(PROMPT, asking(keep=60))) == (8, 8, 60)
    assert len(front.engine.stored_keys()) == 2


def test_nothing_is_kept_beyond_the_period(engines, monkeypatch):
    monkeypatch.setattr(periods, "end_of_period", lambda _: end)
    end = time.time() + 500
    receipt = Front(engines(max_age_s=86_400)).ask(PROMPT, asking(keep="1h"))
    assert 500 - HANG_S < receipt["expires_in_s"] <= receipt["kept_s"] <= 500


@pytest.mark.parametrize(("has_tier", "disk", "accepted"), [(False, True, 0), (True, True, 20), (True, False, 0)])
def test_with_a_dead_master_only_a_disk_tier_accepts_tokens(engines, store, tmp_path, has_tier, disk, accepted):
    tier = {"disk_dir": str(tmp_path)} if has_tier else {}
    front = Front(engines(master_http=f"127.0.0.1:{store.metrics_port}", **tier))
    await_first_reading(front.engine)
    for client in front.engine.clients.values():
        client.add(Fault(operation="exists", code=int(Code.RPC_FAIL)))
    receipt = front.ask(PROMPT, asking(keep=60, disk=disk))
    front.engine.await_files()
    assert (promised(receipt), receipt["in_memory"]) == ((accepted, 0, 0), not disk)
    assert len(list(DiskTier(tmp_path).entries())) == accepted // SHAPE.block_size


def test_the_manual_names_each_reason_of_a_receipt(request):
    page = (request.config.rootpath / "docs/reference/requests.md").read_text(encoding="utf-8")
    assert [reason.name for reason in receipts.TOLD if f"`{reason.name.lower()}`" not in page] == []
