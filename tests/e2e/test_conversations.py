"""`kvledger serve` with a hybrid model: a chat whose states overflow the store, and a restart in the middle."""

import os
import random
import subprocess
import sys

import pytest

from kvledger.observe import metrics
from tests.support.tiny_servers import TOLERANCE, TinyModel, ask, assert_same_answer

ROOM_BYTES = 16 << 20
TURNS, TURN_TOKENS = 12, 164
ONLY_VLLM = {"kvledger": {"load": False, "store": False}}


def chat(seed, turns):
    tokens = random.Random(seed).choices(range(100, 40_000), k=turns * TURN_TOKENS)
    return [tokens[: turn * TURN_TOKENS] for turn in range(1, turns + 1)]


def take_turns(served, prompts):
    """vLLM's own cache is empty before each turn. Returns the answers, and the bytes that were saved."""
    answers = []
    for prompt in prompts:
        served.forget()
        answers.append(ask(served, prompt))
        served.await_idle()
    return answers, served.total(metrics.SAVED_BYTES.full_name)


@pytest.mark.deep
def test_a_long_chat_and_an_idle_chat_hit_as_in_vllms_own_cache(tmp_path, environment):
    model = TinyModel.make("qwen3_next", tmp_path)
    room = {name: str(ROOM_BYTES) for name in ("KVLEDGER_DISK_SIZE", "KVLEDGER_GLOBAL_SEGMENT_SIZE")}
    variables = environment | room | {"KVLEDGER_DISK_DIR": str(tmp_path / "disk")}
    idle, long = chat(0, 2), chat(1, TURNS)
    prompts = [idle[0], *long, idle[1]]
    half = len(prompts) // 2

    with model.serving(tmp_path / "first.log", variables) as served:
        own_hits = [ask(served, prompt, kv_transfer_params=ONLY_VLLM) for prompt in prompts]
        before, saved_before = take_turns(served, prompts[:half])
    subprocess.run(
        [sys.executable, "-m", "kvledger", "store", "stop"], env=os.environ | variables, check=True, timeout=60
    )
    with model.serving(tmp_path / "second.log", variables) as served:
        after, saved_after = take_turns(served, prompts[half:])
        assert served.total(metrics.SUPERSEDED.full_name, tier="disk") > 0
        assert served.total(metrics.HIT_TOKENS.full_name, source=metrics.DISK) > 0

    assert saved_before + saved_after > ROOM_BYTES
    assert all(answer.hit_tokens for answer in own_hits[2:])
    assert [answer.hit_tokens for answer in before + after] == [answer.hit_tokens for answer in own_hits]
    for answer, expected in zip(before + after, own_hits, strict=True):
        assert_same_answer(answer, expected, TOLERANCE[model.dtype])
