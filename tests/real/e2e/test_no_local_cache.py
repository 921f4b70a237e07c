"""Real engines with `--no-enable-prefix-caching`. Their answers must equal those of an engine without a connector."""

import json
import random
import sys

import pytest

from harness.children import end_session, start_session
from harness.plan import ONE_THREAD_PER_RANK, Plan
from harness.store_secret import store_secret
from kvledger.local_store.attachment import running_local_store
from kvledger.observe import metrics
from tests.support.demos import BOUND_S
from tests.support.pictures import make_idefics
from tests.support.tiny_servers import TOLERANCE, TinyModel, ask_at_once, assert_same_answer

pytestmark = pytest.mark.usefixtures("forked_engines")

FLAG = "--no-enable-prefix-caching"
BLOCK = 32
PROMPTS = [random.Random(length).choices(range(100, 40000), k=length) for length in range(191, 400, 9)]
"""Each is longer than a window, and most answers begin a new block."""
NEXT_TURNS = [[*prompt, *range(200, 245)] for prompt in PROMPTS]
SCARCE = (
    "--max-model-len=512",
    "--num-gpu-blocks-override=60",
    "--no-scheduler-reserve-full-isl",
    "--long-prefill-token-threshold=64",
)
"""vLLM admits more requests than can finish their prompts, and so has to preempt."""
ON_THIS_HOST = ONE_THREAD_PER_RANK | {"VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"}


@pytest.fixture
def store(tmp_path):
    with running_local_store(tmp_path / "store", 256 << 20) as store:
        yield store


@pytest.fixture
def on_store(store):
    return ON_THIS_HOST | {
        "KVLEDGER_MASTER_SERVER_ADDRESS": store.master_address,
        "KVLEDGER_MODE": "standalone-store",
        "KVLEDGER_STORE_SECRET": store_secret(),
        # A tiny model computes faster than it loads.
        "KVLEDGER_DECLINE_SLOW_LOADS": "false",
    }


def assert_right(answers, expected):
    for answer, right in zip(answers, expected, strict=True):
        assert_same_answer(answer, right, TOLERANCE["float32"])


def whole_blocks(tokens):
    return tokens // BLOCK * BLOCK


@pytest.mark.parametrize("family", ["llama", "gemma3"])
def test_all_hits_come_from_the_store_and_change_no_answer(family, on_store, tmp_path):
    model = TinyModel.make(family, tmp_path)
    with model.serving_without_connector(tmp_path / "plain.log", ON_THIS_HOST, FLAG) as served:
        first_turns, next_turns = ask_at_once(served, PROMPTS), ask_at_once(served, NEXT_TURNS)

    with model.serving(tmp_path / "without.log", on_store, FLAG, *SCARCE) as served:
        assert_right(ask_at_once(served, PROMPTS), first_turns)
        served.await_idle()
        assert served.total("vllm:num_preemptions_total") > 0
        retries = ask_at_once(served, PROMPTS)
        served.await_idle()
        assert_right(retries, first_turns)
        assert [answer.hit_tokens for answer in retries] == [whole_blocks(len(prompt) - 1) for prompt in PROMPTS]
        assert served.total(metrics.HIT_TOKENS.full_name, source=metrics.LOCAL_PREFIX_CACHE) == 0
        assert served.total(metrics.FAULTS.full_name) == 0

    with model.serving(tmp_path / "with.log", on_store) as served:  # the flag changes no key
        answers = ask_at_once(served, NEXT_TURNS)
        assert_right(answers, next_turns)
        assert [answer.hit_tokens for answer in answers] == [whole_blocks(len(prompt)) for prompt in PROMPTS]


PICTURE_ENGINE = """
import json, pathlib, sys
from vllm import LLM, SamplingParams
from tests.support.pictures import prompt
model, config, colors, result = sys.argv[1:]
llm = LLM(model, dtype="float32", block_size=32, max_model_len=128, max_num_batched_tokens=128, max_num_seqs=2,
          num_gpu_blocks_override=32, enforce_eager=True, kv_transfer_config=json.loads(config),
          enable_prefix_caching=False, mm_processor_cache_gb=0)
params = SamplingParams(temperature=0, max_tokens=32, ignore_eos=True)
outputs = {color: llm.generate(prompt(color, words=50), params, use_tqdm=False)[0] for color in colors.split()}
pathlib.Path(result).write_text(json.dumps({color: list(one.outputs[0].token_ids) for color, one in outputs.items()}))
"""


def test_the_answer_is_for_the_picture_and_not_for_its_number(store, tmp_path, monkeypatch):
    """Without a processor cache, the first picture of each engine has the same name."""
    plan = Plan(model=str(make_idefics(tmp_path / "model")))
    for name, value in (plan.environment() | ONE_THREAD_PER_RANK).items():
        monkeypatch.setenv(name, value)
    log, result = tmp_path / "engines.log", tmp_path / "result.json"
    config = json.dumps(plan.kv_transfer_config(store.master_address))
    answers = []
    for colors in ("red blue", "blue red"):
        command = [sys.executable, "-c", PICTURE_ENGINE, plan.model, config, colors, str(result)]
        engine = start_session(command, log, "ab")
        try:
            assert engine.wait(BOUND_S) == 0, log.read_text()
        finally:
            end_session(engine)
        answers.append(json.loads(result.read_text()))
    assert answers[0]["red"] != answers[0]["blue"]
    assert answers[1] == answers[0], "wrong KV"
