"""A prefill engine and a decode engine of a tiny hybrid model serve a chat across a restart, with NIXL between them.

Both have the connector settings of a published recipe. One engine without a connector says which hits and answers are right.
"""

import contextlib
import json
import os
import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from harness.serving import NAME, free_port
from kvledger import plugin
from kvledger.local_store.attachment import running_local_store
from kvledger.observe import metrics
from tests.simulated.published.recipes import STORE_RECIPES
from tests.support.packages import NIXL, folder_with
from tests.support.releases import since
from tests.support.tiny_servers import TOLERANCE, TinyModel, ask, assert_same_answer

pytestmark = [pytest.mark.needs_newest_vllm, since(36), pytest.mark.usefixtures("forked_engines")]

MATCH_UNIT = "--prefix-match-unit=16"
LENGTHS = [218 + 96 * turn + turn % 4 for turn in range(10)]
"""Each prompt ends in the second unit of a block of 32 tokens, and each answer fills that block."""
STORE_BYTES = 256 << 20
NIXL_BYTES = "vllm:nixl_bytes_transferred_sum"


@pytest.fixture
def variables(tmp_path, environment):
    """For engines on a store that outlives them."""
    path = [str(folder_with(NIXL)), os.environ.get("PYTHONPATH")]
    with running_local_store(tmp_path / "store", STORE_BYTES):
        yield environment | {
            "PYTHONPATH": os.pathsep.join(filter(None, path)),
            "UCX_TLS": "tcp,self",
            "UCX_NET_DEVICES": "lo",
            "VLLM_NIXL_SIDE_CHANNEL_HOST": "127.0.0.1",
            "VLLM_SSM_CONV_STATE_LAYOUT": "DS",  # NIXL demands this layout
            "KVLEDGER_GLOBAL_SEGMENT_SIZE": str(STORE_BYTES),
            # A tiny model computes faster than it loads.
            "KVLEDGER_DECLINE_SLOW_LOADS": "false",
        }


def chat_without_connector(model, log, variables, *, repeats_answers):
    """Each turn's prompt, and the answer with vLLM's own cache."""
    history, turns = [], []
    with model.serving_without_connector(log, variables, MATCH_UNIT) as served:
        for length in LENGTHS:
            history += random.Random(length).choices(range(100, 40_000), k=length - len(history))
            answer = ask(served, history)
            turns.append((list(history), answer))
            if repeats_answers:
                history += [int(token.removeprefix("token_id:")) for token in answer.tokens]
    return turns


def transfer_config(recipe):
    """As published, but with kvledger's name, and with NIXL's buffers on the CPU."""
    config = STORE_RECIPES[recipe].with_connector(plugin.NAME)
    nixl, _ = config["kv_connector_extra_config"]["connectors"]
    nixl["kv_buffer_device"] = "cpu"
    return f"--kv-transfer-config={json.dumps(config)}"


@contextlib.contextmanager
def serving_all(model, logs, variables, recipes):
    """One engine for each recipe. The engines start at the same time."""
    logs.mkdir()
    with contextlib.ExitStack() as engines, ThreadPoolExecutor() as pool:

        def start(recipe):
            own = variables | {"VLLM_NIXL_SIDE_CHANNEL_PORT": str(free_port())}
            server = model.serving(logs / f"{recipe}.log", own, MATCH_UNIT, transfer_config(recipe))
            return engines.enter_context(server)

        yield list(pool.map(start, recipes))


def take_turn(prefill, decode, prompt):
    """A router's two calls. Returns the decode engine's answer with the prefill engine's hit, and the bytes that NIXL moved."""
    moved_before = decode.total(NIXL_BYTES)
    handover = {"do_remote_decode": True, "do_remote_prefill": False, "kvledger": {"receipt": True}}
    body = {"model": NAME, "prompt": prompt, "max_tokens": 1, "temperature": 0, "kv_transfer_params": handover}
    reply = json.loads(prefill.call("/v1/completions", body))
    answer = ask(decode, prompt, kv_transfer_params=reply["kv_transfer_params"])
    prefill.await_idle()
    decode.await_idle()
    details = reply["usage"].get("prompt_tokens_details") or {}
    receipt = reply["kv_transfer_params"]["kvledger_receipt"]
    assert receipt["from_vllm"] + receipt["from_store"] == details.get("cached_tokens", 0)
    return replace(answer, hit_tokens=details.get("cached_tokens", 0)), decode.total(NIXL_BYTES) - moved_before


def assert_same_turns(prefill, decode, turns, *, only_from_store):
    hits, moved = [], []
    for prompt, expected in turns:
        if only_from_store:
            prefill.forget()
        answer, nixl_bytes = take_turn(prefill, decode, prompt)
        assert_same_answer(answer, expected, TOLERANCE["float32"])
        hits.append(answer.hit_tokens)
        moved.append(nixl_bytes)
    print(f"hits: {hits}; bytes that NIXL moved: {moved}")

    assert hits == [expected.hit_tokens for _, expected in turns]
    if only_from_store:
        assert prefill.total(metrics.HIT_TOKENS.full_name, source=metrics.MEMORY) == sum(hits)
    whole_chat, one_turn, *later = moved  # a new decode engine needs the whole chat once
    assert 0 < one_turn < whole_chat
    assert later == [one_turn] * len(later)
    for engine in (prefill, decode):
        assert engine.total(metrics.FAULTS.full_name) == 0
        assert engine.total(metrics.HITS_DECLINED.full_name) == 0


@pytest.mark.parametrize(
    ("recipes", "repeats_answers"),
    [
        pytest.param(("minimax-prefill-tp4", "minimax-decode-tp4"), False, id="idle-decode"),
        pytest.param(("kimi-prefill-dspark4", "kimi-decode-dspark4"), True, id="saved-answers"),
    ],
)
def test_a_chat_across_a_restart_hits_and_answers_as_in_vllms_own_cache(tmp_path, variables, recipes, repeats_answers):
    """One chat drops the answers, as templates drop reasoning. The other repeats them, and so needs `save_decode_cache`."""
    model = TinyModel.make("granite4", tmp_path)
    turns = chat_without_connector(model, tmp_path / "alone.log", variables, repeats_answers=repeats_answers)
    assert all(answer.hit_tokens for _, answer in turns[1:])
    if repeats_answers:
        variables["KVLEDGER_SAVE_DECODE_CACHE"] = "true"
    half = len(turns) // 2

    with serving_all(model, tmp_path / "before", variables, recipes) as (prefill, decode):
        assert_same_turns(prefill, decode, turns[:half], only_from_store=False)
    with serving_all(model, tmp_path / "after", variables, recipes) as (prefill, decode):
        assert_same_turns(prefill, decode, turns[half:], only_from_store=True)
