"""`kvledger serve` with a hybrid model and a small folder, through other traffic, a kill, a late join and a long chat."""

import itertools
import os
import random
import signal

import pytest

from harness.cluster import running_cluster
from harness.serving import ANSWER_TIMEOUT_S
from harness.store_secret import store_secret
from kvledger.local_store.attachment import find_local_store
from kvledger.mooncake.master_http import list_keys
from kvledger.observe import metrics
from kvledger.settings.loading import load_settings
from kvledger.tiers.disk.tier import DiskTier
from tests.support.processes import wait_until
from tests.support.tiny_servers import TOLERANCE, TinyModel, ask, assert_same_answer

pytestmark = pytest.mark.usefixtures("forked_engines")

ROOM_BYTES = 16 << 20
TURNS, TURN_TOKENS = 20, 100
ONLY_VLLM = {"kvledger": {"load": False, "store": False}}


def chat(seed, turns):
    tokens = random.Random(seed).choices(range(100, 40_000), k=turns * TURN_TOKENS)
    return [tokens[: turn * TURN_TOKENS] for turn in range(1, turns + 1)]


def take_turn(served, prompt):
    """vLLM's own cache is empty before the turn."""
    served.forget()
    answer = ask(served, prompt)
    served.await_idle()
    return answer


def hit_tokens(served, tier):
    return served.total(metrics.HIT_TOKENS.full_name, source=tier)


def saved_bytes(served):
    return served.total(metrics.SAVED_BYTES.full_name)


def joined(served):
    return list(served.scrape()[metrics.STORE_JOINED.full_name].values())


def flood(served, hot):
    """Other prompts fill the folder three times, while vLLM's own cache keeps the hot prompt."""
    for seed in itertools.count(10):
        served.complete(chat(seed, 1)[0], max_tokens=1)
        if seed % 2:
            served.complete(hot, max_tokens=1)
            served.await_idle()
            if saved_bytes(served) > 3 * ROOM_BYTES:
                return


def kill_store_and_engine(variables):
    store = find_local_store(load_settings({}, variables))
    for pid in {store.info.master_pid, store.info.pid, *store.info.users} - {os.getpid()}:
        os.kill(pid, signal.SIGKILL)
    assert store.wait_ended(ANSWER_TIMEOUT_S)


def test_a_hot_prompt_and_two_chats_hit_as_in_vllms_own_cache(tmp_path, environment):
    model, folder = TinyModel.make("qwen3_next", tmp_path), DiskTier(tmp_path / "disk")
    variables = environment | {
        "KVLEDGER_DISK_DIR": str(tmp_path / "disk"),
        "KVLEDGER_DISK_SIZE": str(ROOM_BYTES),
        # A tiny model computes faster than it loads.
        "KVLEDGER_DECLINE_SLOW_LOADS": "false",
    }
    idle, long, [hot] = chat(0, 2), chat(1, TURNS), chat(2, 1)
    prompts = [idle[0], *long, idle[1]]
    early = 4  # these turns are too small to push the hot prompt out of the folder

    with model.serving(tmp_path / "first.log", variables | {"KVLEDGER_GLOBAL_SEGMENT_SIZE": "256MiB"}) as served:
        *own_hits, _, own_hot = [ask(served, one, kv_transfer_params=ONLY_VLLM) for one in (*prompts, hot, hot)]
        assert all(answer.hit_tokens for answer in (*own_hits[2:], own_hot))
        take_turn(served, hot)
        hot_objects = served.total(metrics.OBJECTS.full_name, operation="put", code="OK")
        flood(served, hot)
        assert hit_tokens(served, metrics.DISK) == 0, "only hits in other tiers have kept the files"

        saved_by_flood = saved_bytes(served)
        answers = [take_turn(served, prompt) for prompt in prompts[:early]]
        saved_by_chats = saved_bytes(served) - saved_by_flood
        kill_store_and_engine(variables)
    assert 0.8 * ROOM_BYTES < sum(entry.size for entry in folder.entries()) <= ROOM_BYTES

    with running_cluster(tmp_path, ROOM_BYTES) as cluster:
        cluster.kill_master()
        variables |= {
            "KVLEDGER_MASTER_SERVER_ADDRESS": cluster.master_address,
            "KVLEDGER_MODE": "standalone-store",
            "KVLEDGER_STORE_SECRET": store_secret(),
            "KVLEDGER_START_WITHOUT_STORE": "true",
        }
        with model.serving(tmp_path / "second.log", variables) as served:

            def hot_comes_from(tier):
                before = hit_tokens(served, tier)
                assert_same_answer(take_turn(served, hot), own_hot, TOLERANCE[model.dtype])
                return hit_tokens(served, tier) - before == own_hot.hit_tokens

            assert hot_comes_from(metrics.DISK)
            assert joined(served) == [0, 0]
            assert "starts without its store, and uses only its other tiers" in served.log.read_text()

            cluster.start_master()
            wait_until(lambda: hot_comes_from(metrics.MEMORY), ANSWER_TIMEOUT_S, 0.5)
            assert joined(served) == [1, 1]
            assert len(list_keys(cluster.metrics_port)) == hot_objects

            saved_before, from_disk = saved_bytes(served), hit_tokens(served, metrics.DISK)
            answers += [take_turn(served, prompt) for prompt in prompts[early:]]
            assert saved_by_chats + saved_bytes(served) - saved_before > ROOM_BYTES
            assert served.total(metrics.SUPERSEDED.full_name, tier="disk") > 0
            assert hit_tokens(served, metrics.DISK) > from_disk

    assert [answer.hit_tokens for answer in answers] == [answer.hit_tokens for answer in own_hits]
    for answer, expected in zip(answers, own_hits, strict=True):
        assert_same_answer(answer, expected, TOLERANCE[model.dtype])
