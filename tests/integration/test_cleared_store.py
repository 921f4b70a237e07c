"""An engine stores again what was cleared or evicted, also where vLLM answers the prompt from its own cache."""

import socket

import pytest

from bench.harness import KVLEDGER
from bench.scheduler import WithoutModel
from harness.faults import Fault, Gate
from harness.store_secret import store_secret
from kvledger.cli import stored
from kvledger.mooncake.master_http import list_keys
from kvledger.protocol import Kind
from kvledger_conformance.engine.compat import STATE
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, SHAPE
from tests.support.processes import wait_until

pytestmark = pytest.mark.mooncake_interface

MODELS = {
    "dense": {},
    "window": {"windows": (None, 8)},
    "state": {"windows": (None, STATE)},
    "tail": {"windows": (None, STATE), "unit": 2},
}
SAVE_ONLY = {"role": "kv_producer", "enable_lookup": False}


def serve(engine, prompt, options=None):
    """Also waits for the rechecks, because no step does. Returns the tokens that came from the store."""

    def is_answered():
        lookups = engine.connector.snapshot()["lookups"]
        return lookups.get("asked") == lookups.get("answered")

    hit = engine.serve_with(f"r{len(engine.requests)}", prompt, options=options)
    wait_until(is_answered)
    return hit


def test_a_prompt_is_stored_again_after_the_namespace_was_cleared(store, engines):
    engine = engines()
    engine.serve("first", PROMPT)
    before = engine.stored_keys()
    assert len(before) == 5

    spaces, _ = stored.by_namespace(before)
    (space,) = spaces.values()
    pattern = stored.key_pattern(space.name, [""])
    assert stored.remove_until(engine.clients["rank0"], pattern, lambda gone: gone >= len(before), 30.0) == len(before)
    assert not set(list_keys(store.metrics_port)) & set(before)
    serve(engine, PROMPT)  # finds the loss
    engine.serve("stores again", PROMPT)

    assert engine.connector.snapshot()["hit_tokens"] == 0, "vLLM had all of it in its own cache"
    assert engine.stored_keys() == before


@pytest.mark.parametrize("is_cached", [True, False], ids=["cached", "computed"])
@pytest.mark.parametrize(
    ("why", "model"), [*(("setting", model) for model in MODELS), ("option", "dense"), ("loads stopped", "dense")]
)
def test_a_lost_prompt_is_stored_again_by_requests_that_load_nothing(engines, why, model, is_cached):
    saver = engines(**MODELS[model], **(SAVE_ONLY if why == "setting" else {}))
    if why == "loads stopped":
        saver.connector.scheduler_side.lose(frozenset({Kind.LOAD}))
    options = {"load": False} if why == "option" else None
    prompt = PROMPT[:19]
    serve(saver, prompt, options)
    saver.forget_objects()

    for _ in ("finds the loss", "stores again"):
        assert is_cached or saver.scheduler.reset_prefix_cache()
        serve(saver, prompt, options)

    reader = engines(**MODELS[model])
    assert serve(reader, prompt) == (18 if model == "tail" else 16)
    reader.assert_right()


def test_new_chats_store_their_lost_system_prompt_again(engines):
    saver = engines(**SAVE_ONLY)
    chats = [PROMPT + [token] * 21 for token in range(200, 209)]
    for number, chat in enumerate(chats):
        if number == 3:
            saver.forget_objects()
        serve(saver, chat)
    assert serve(engines(), chats[-1]) == 40


def test_an_engine_that_only_saves_neither_waits_for_a_recheck_nor_loads(engines):
    saver = engines(**SAVE_ONLY, lookup_async=False)
    serve(saver, PROMPT)
    assert saver.scheduler.reset_prefix_cache()
    gate = Gate()
    saver.clients["lookup"].add(Fault(operation="exists", gate=gate))
    saver.add("again", PROMPT)
    assert saver.step().num_scheduled_tokens == {"again": len(PROMPT)}
    assert saver.connector.snapshot()["lookups"]["timed_out"] == 0
    assert gate.reached.wait(HANG_S)
    gate.open()


def test_a_request_that_neither_loads_nor_saves_asks_nothing(engines):
    saver = engines(**SAVE_ONLY)
    serve(saver, PROMPT)
    serve(saver, PROMPT, {"store": False})
    assert saver.connector.snapshot()["lookups"]["asked"] == 0


def test_a_scheduler_that_only_saves_starts_without_a_store():
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        extra = {"master_server_address": f"127.0.0.1:{deaf.getsockname()[1]}", "enable_lookup": False}
        engine = WithoutModel(KVLEDGER, SHAPE, extra | {"store_secret": store_secret()})
    engine.add(PROMPT)
    step = engine.scheduler.schedule()
    engine.connector.shutdown()
    assert step.total_num_scheduled_tokens == len(PROMPT)
