"""Engines with a shared folder hold conversations while their real master is dead or frozen. All limits are the defaults."""

import contextlib
import itertools
import random
import time

import pytest

from harness.cluster import running_cluster
from kvledger.errors import StoreError
from kvledger.observe import metrics
from kvledger.tiers.disk.tier import DiskTier
from tests.support.commands import kvledger
from tests.support.limits import HANG_S
from tests.support.live import live_engine
from tests.support.processes import wait_until

pytestmark = [pytest.mark.long, pytest.mark.starts_first]

OUTAGE_S, RECOVERED_S = 25.0, 60.0
CHATS, TURNS, TURN_TOKENS = 4, 5, 16
SHAPE = {"num_blocks": 257, "max_model_len": 128, "max_num_batched_tokens": 512}
DEFAULTS = {"lookup_wait_s": 0.01, "staging_bytes": "384MiB", "max_batch_bytes": "64MiB"}


@pytest.fixture
def cluster(tmp_path):
    with running_cluster(tmp_path, 64 << 20, owners=2) as running:
        yield running


@pytest.fixture
def start(cluster, tmp_path):
    """The forward takes no time, so no load could pay."""
    with contextlib.ExitStack() as stack:
        own = {"disk_dir": str(tmp_path / "disk"), "decline_slow_loads": False, **SHAPE, **DEFAULTS}
        yield lambda **more: stack.enter_context(live_engine(cluster, **own | more))


@contextlib.contextmanager
def dead(cluster):
    cluster.kill_master()
    yield
    cluster.start_master()


def frozen(cluster):
    return cluster.frozen(master=True)


def serve(engine, prompts):
    """The prompts arrive together. Returns the tokens that each has not computed."""
    requests = [engine.add(f"r{len(engine.requests)}", prompt, 1) for prompt in prompts]
    engine.run(lambda: all(request.is_finished() for request in requests))
    engine.run_to_idle(timeout_s=RECOVERED_S)
    assert all(rank.connector.rank_side.keepers[0].writes.wait(HANG_S) for rank in engine.ranks)
    assert engine.scheduler.reset_prefix_cache()
    return [len(one.prompt_token_ids) - engine.computed[one.request_id] for one in requests]


def chat(engines, rng):
    """New conversations, whose turns go round the engines. Returns whether each later turn hit."""
    texts = [rng.choices(range(100, 400), k=TURNS * TURN_TOKENS + 1) for _ in range(CHATS)]
    hits = []
    for turn, engine in zip(range(TURNS), itertools.cycle(engines)):
        found = serve(engine, [text[: (turn + 1) * TURN_TOKENS + 1] for text in texts])
        hits += [tokens == turn * TURN_TOKENS for tokens in found] if turn else []
    return hits


def uses_memory(engine, rng, folder):
    """Whether the engine saves a new prompt into the memory, and hits it there."""
    prompt = rng.choices(range(100, 400), k=TURN_TOKENS + 1)
    serve(engine, [prompt])
    engine.await_files()
    folder.clear(bool)
    return serve(engine, [prompt]) == [TURN_TOKENS]


def has_noticed(engine):
    lookups, rank = engine.connector.scheduler_side._lookups, engine.ranks[0].connector.rank_side
    return lookups._health.is_away and rank.parts.health.is_away


def transfers(engines):
    """The calls that have reached Mooncake, without the questions of the watch."""
    lookups = [engine.connector.snapshot()["lookups"]["calls"] for engine in engines]
    return lookups, [engine.clients["rank0"].calls(kind) for engine in engines for kind in ("get", "put")]


def has_joined(engine):
    """By the metric of the scheduler side, and by the rank's client."""
    metric = engine.connector.scheduler_side._lookups.readings()[metrics.STORE_JOINED.series(metrics.SCHEDULER)]
    return metric and engine.ranks[0].connector.rank_side.parts.client.has_joined()


@pytest.mark.parametrize("outage", [dead, frozen])
def test_conversations_go_on_through_an_outage_and_a_third_engine_starts(cluster, start, tmp_path, outage):
    rng, engines = random.Random(0), [start(), start()]
    assert all(chat(engines, rng))
    old = rng.choices(range(100, 400), k=TURN_TOKENS + 1)
    serve(engines[0], [old])
    with outage(cluster):
        begun = time.monotonic()
        serve(engines[1], [old])
        wait_until(lambda: all(map(has_noticed, engines)))
        hits, calls = chat(engines, rng), transfers(engines)
        while time.monotonic() < begun + OUTAGE_S:
            hits += chat(engines, rng)
        assert transfers(engines) == calls, "a request has waited for the master"
        assert [engine.connector.snapshot()["lookups"]["timed_out"] for engine in engines] == [0, 0]
        assert sum(hits) >= 0.95 * len(hits)
        with pytest.raises(StoreError, match="master"):
            start()
        engines.append(third := start(start_without_store=True))
        assert (serve(third, [old]), has_joined(third)) == ([TURN_TOKENS], False)
        assert all(chat(engines[::-1], rng))
        only_files = rng.choices(range(100, 400), k=TURN_TOKENS + 1)
        serve(third, [only_files])
    wait_until(lambda: has_joined(third), RECOVERED_S, 0.2)
    last_block = third.requests[f"r{len(third.requests) - 1}"].block_hashes[3].hex()

    def fills_memory():
        assert serve(engines[0], [only_files]) == [TURN_TOKENS]
        return any(key.endswith(last_block) for key in engines[0].plain_keys())

    wait_until(fills_memory, RECOVERED_S, 0.2)
    for engine in engines:
        wait_until(lambda engine=engine: uses_memory(engine, rng, DiskTier(tmp_path / "disk")), RECOVERED_S, 0.2)
        engine.assert_outputs()


def test_a_clear_without_the_master_removes_the_files_and_says_that_it_has_failed(cluster, start, tmp_path):
    engine, folder = start(), DiskTier(tmp_path / "disk")
    serve(engine, [list(range(100, 117))])
    namespace = engine.connector.snapshot()["namespace"]
    with frozen(cluster):
        arguments = ["clear", namespace, "--force", "--yes", "--disk-dir", folder.root]
        result = kvledger(*arguments, KVLEDGER_MASTER_SERVER_ADDRESS=cluster.master_address)
    assert result.exit_code != 0
    assert (list(folder.entries()), len(engine.stored_keys())) == ([], 4)
