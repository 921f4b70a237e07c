"""Dynamo's real router hears vLLM's publisher. Each engine has vLLM's real scheduler, and its own local store."""

import asyncio
import contextlib
import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from vllm.distributed.kv_events import BlockStored, KVEventBatch, ZmqEventPublisher

from kvledger.local_store.attachment import ensure_local_store
from kvledger.settings.loading import load_settings
from tests.support.live import PROMPT, LiveEngine, live_engine, on_embedded
from tests.support.packages import DYNAMO, folder_with
from tests.support.processes import wait_until

pytestmark = [pytest.mark.long, pytest.mark.covers("impl/kvledger/observe/events.py")]

BLOCK = 4


class Dynamo(contextlib.ExitStack):
    """The router and its engines."""

    def __init__(self, folder: Path) -> None:
        from dynamo._core import SelectionService

        super().__init__()
        self._folder = folder
        self._runner = self.enter_context(asyncio.Runner())
        self._service = SelectionService()
        self.callback(self._service.shutdown)
        self._engines: list[LiveEngine] = []
        self._markers = itertools.count(1_000_000)

    def _ask(self, method: Callable[..., Any], **request: Any) -> Any:
        async def call() -> Any:
            return await method({"model_name": "model", **request})

        return self._runner.run(call())

    def local_engine(self, **settings: Any) -> LiveEngine:
        folder = self._folder / f"store{len(self._engines)}"
        store = ensure_local_store(load_settings({"embedded_dir": str(folder), "global_segment_size": "32MiB"}, {}))
        self.callback(store.stop)
        return self.add(self.enter_context(live_engine(store, around=on_embedded(folder), **settings)))

    def add(self, engine: LiveEngine) -> LiveEngine:
        number = len(self._engines)
        self._engines.append(engine)
        endpoint = f"ipc://{self._folder}/{number}"
        engine.scheduler.kv_event_publisher = ZmqEventPublisher(0, endpoint)
        self.callback(engine.scheduler.kv_event_publisher.shutdown)
        engine.pool.enable_kv_cache_events = True
        engine.connector.bind_kv_cache_manager(engine.scheduler.kv_cache_manager)
        worker = {"worker_id": number, "endpoint": "http://127.0.0.1:1", "kv_events_endpoint": endpoint}
        self._ask(self._service.upsert_worker, block_size=BLOCK, max_num_batched_tokens=64, **worker)
        self._catch_up()
        return engine

    def _scores(self, engine: LiveEngine, prompt: list[int]) -> tuple[int, int]:
        workers = self._ask(self._service.overlap_scores, token_ids=prompt)["workers"]
        [found] = [worker for worker in workers if worker["worker_id"] == self._engines.index(engine)]
        return found["device_blocks"], found["host_pinned_blocks"] - found["device_blocks"]

    def _catch_up(self) -> None:
        """Dynamo has one index for each medium, and each index applies an engine's events in order."""
        for engine, medium in itertools.product(self._engines, ("GPU", "CPU")):
            self._await_marker(engine, medium)

    def _await_marker(self, engine: LiveEngine, medium: str) -> None:
        marker = next(self._markers)
        event = BlockStored([marker], None, [marker] * BLOCK, BLOCK, lora_id=None, medium=medium, lora_name=None)

        def is_heard() -> bool:  # ZeroMQ drops events until the subscription has arrived
            engine.scheduler.kv_event_publisher.publish(KVEventBatch(ts=0.0, events=[event]))
            return any(self._scores(engine, event.token_ids))

        wait_until(is_heard)

    def credit(self, engine: LiveEngine) -> tuple[int, int]:
        """The blocks of `PROMPT` that Dynamo sees in vLLM's own cache, and the further blocks that it sees in the store."""
        self._catch_up()
        return self._scores(engine, PROMPT)

    def choice(self, prompt: list[int]) -> LiveEngine:
        self._catch_up()
        return self._engines[self._ask(self._service.select, token_ids=prompt)["worker_id"]]


@pytest.fixture
def dynamo(tmp_path, monkeypatch) -> Iterator[Dynamo]:
    monkeypatch.setenv("DYN_LOG", "warn")
    monkeypatch.syspath_prepend(folder_with(DYNAMO))
    with Dynamo(tmp_path) as made:
        yield made


def publish(engine: LiveEngine) -> None:
    """vLLM publishes events only in a step."""
    engine.serve(f"short {len(engine.all_requests())}", [1, 2])


def evict_from_vllm(engine: LiveEngine) -> None:
    engine.pool.evict_blocks(set(range(1, engine.shape.num_blocks)))
    publish(engine)


def only_in_the_store(engine: LiveEngine) -> LiveEngine:
    engine.serve("first", PROMPT)
    evict_from_vllm(engine)
    return engine


@pytest.mark.parametrize(("settings", "blocks"), [({}, 0), ({"local_kv_events": True}, 5)])
def test_dynamo_credits_the_store_only_with_the_setting(dynamo, settings, blocks):
    engine = dynamo.local_engine(**settings)
    engine.serve("first", PROMPT)
    assert len(engine.stored_keys()) == 5
    assert dynamo.credit(engine) == (5, 0)
    evict_from_vllm(engine)
    assert dynamo.credit(engine) == (0, blocks)


def test_the_stores_blocks_continue_a_prefix_in_vllms_cache(dynamo):
    engine = only_in_the_store(dynamo.local_engine(local_kv_events=True))
    engine.serve("start", PROMPT[: 2 * BLOCK + 1])
    assert dynamo.credit(engine) == (2, 3)


def test_dynamo_chooses_the_engine_whose_store_has_the_prompt(dynamo):
    homes = [dynamo.local_engine(local_kv_events=True) for _ in range(2)] * 8
    prompts = [[200 + number, *PROMPT] for number in range(len(homes))]
    for engine, prompt in zip(homes, prompts, strict=True):
        engine.serve(str(prompt[0]), prompt)
        evict_from_vllm(engine)
    assert [dynamo.choice(prompt) for prompt in prompts] == homes


def test_a_lost_block_ends_the_credit_until_it_is_saved_again(dynamo):
    engine = only_in_the_store(dynamo.local_engine(local_kv_events=True))
    lost = engine.requests["first"].block_hashes[2].hex()
    assert engine.clients["rank0"].remove(engine.names_of(key for key in engine.plain_keys() if lost in key)) == [0]
    assert dynamo.credit(engine) == (0, 5), "the engine has not looked yet"
    assert engine.serve_with("only loads", PROMPT, options={"store": False}) == 2 * BLOCK
    evict_from_vllm(engine)
    assert dynamo.credit(engine) == (0, 2)
    engine.serve("saves", PROMPT)
    evict_from_vllm(engine)
    assert dynamo.credit(engine) == (0, 5)


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_new_epoch_withdraws_the_credit(dynamo, is_busy):
    """A busy vLLM refuses to empty its own cache, so only kvledger's events tell Dynamo."""
    engine = only_in_the_store(dynamo.local_engine(local_kv_events=True))
    if is_busy:
        engine.add("runs", [1, 2], max_tokens=8)
        engine.step()
    assert dynamo.credit(engine) == (0, 5)
    assert engine.scheduler.reset_prefix_cache(reset_connector=True) != is_busy
    publish(engine)
    assert dynamo.credit(engine) == (0, 0)


def test_with_a_shared_store_an_engine_gets_credit_when_it_has_used_the_blocks(dynamo, engines):
    first, second = (dynamo.add(engines(local_kv_events=True)) for _ in range(2))
    only_in_the_store(first)
    assert (dynamo.credit(first), dynamo.credit(second)) == ((0, 5), (0, 0))
    only_in_the_store(second)
    assert (dynamo.credit(first), dynamo.credit(second)) == ((0, 5), (0, 5))


def test_blocks_on_the_disk_keep_their_credit(dynamo, folder):
    engine = only_in_the_store(dynamo.local_engine(local_kv_events=True, disk_dir=str(folder.root)))
    keys = engine.plain_keys()
    wait_until(lambda: all(folder.has_each(keys)))
    assert engine.clients["rank0"].remove(engine.stored_keys()) == [0] * 5
    assert engine.serve("again", [*PROMPT, 7]) == 5 * BLOCK
    evict_from_vllm(engine)
    assert dynamo.credit(engine) == (0, 5)
