"""KV events: a router that hears them over ZeroMQ never disagrees with the store's keys.

Real scheduler, real store, vLLM's own publisher. Faults and small pools make jobs fail, end late and outlive requests.
"""

import random
from collections.abc import Iterator
from typing import Any

import pytest
from vllm.v1.core.kv_cache_utils import maybe_convert_block_hash

from harness.faults import Fault
from kvledger.expiry import periods
from kvledger.keys import parse_key
from kvledger.labels import NO_LABEL
from kvledger.mooncake.codes import Code
from kvledger.observe import events as events_module
from kvledger_conformance.engine.compat import STATE
from kvledger_conformance.engine.oracle import prompt_tokens
from tests.support.clock import WallClock
from tests.support.live import PROMPT, LiveEngine
from tests.support.ranks import hold
from tests.support.router import Publisher, Router
from tests.unit.identity.engines import make_adapter

pytestmark = pytest.mark.vllm_interface

BLOCK = 4


class Watched:
    """An engine, and a router that listens to it."""

    def __init__(self, engine: LiveEngine, endpoint: str) -> None:
        self.engine = engine
        self._publisher = engine.scheduler.kv_event_publisher = Publisher(0, endpoint)
        engine.pool.enable_kv_cache_events = True
        engine.connector.bind_kv_cache_manager(engine.scheduler.kv_cache_manager)
        self.router = Router(endpoint)
        self.router.join(self._publisher)

    def believed(self) -> set[bytes]:
        """Hashes of the blocks that the router takes to be in the store."""
        self.router.catch_up(self._publisher)
        known = {maybe_convert_block_hash(name): name for name in self.engine.names}
        for block_hash, (parent, tokens) in self.router.tree.items():
            prefix = self.engine.names[known[block_hash]]
            assert prefix[-BLOCK:] == tokens
            assert prefix[:-BLOCK] == (() if parent is None else self.engine.names[known[parent]])
        return {known[block_hash] for block_hash in self.router.tree}

    def held(self) -> set[bytes]:
        """Hashes of the blocks of which the store has every rank's shard, under keys that are looked up."""
        shards: dict[bytes, set[int]] = {}
        epoch = self.engine.connector.scheduler_side.view().ledger.epoch
        for parsed in map(parse_key, map(self.engine.key_of, self.engine.stored_keys())):
            if parsed.namespace.partition(".")[2] == epoch:
                shards.setdefault(parsed.block_hash, set()).add(parsed.shard)
        return {block_hash for block_hash, found in shards.items() if len(found) == self.engine.shape.ranks}

    def serve(self, *prompts: list[int]) -> None:
        """To the end."""
        for prompt in prompts:
            self.engine.add(f"{len(self.engine.all_requests())}", prompt)
        self.engine.run_to_idle()

    def close(self) -> None:
        self.router.close()
        self._publisher.shutdown()


@pytest.fixture
def watch(engines, tmp_path) -> Iterator[Any]:
    watched: list[Watched] = []

    def make(**facts: Any) -> Watched:
        watched.append(Watched(engines(**facts), f"ipc://{tmp_path}/{len(watched)}"))
        return watched[-1]

    yield make
    for one in watched:
        one.close()


@pytest.mark.parametrize("seed", range(6))
def test_at_any_time_what_is_told_is_stored_and_at_rest_all_of_it_is_told(watch, seed):
    chance = random.Random(seed)
    one = watch(
        ranks=2, num_blocks=17, max_store_attempts=2, retry_backoff_s=0.01, save_decode_cache=chance.random() < 0.5
    )
    engine = one.engine
    for number in range(12):
        if chance.random() < 0.5:
            call = engine.clients["rank1"].calls("put") + 1
            code = chance.choice([Code.INVALID_PARAMS, Code.NO_AVAILABLE_HANDLE])
            engine.clients["rank1"].add(Fault(operation="put", call=call, code=int(code)))
        blocks = "".join(chance.choices("ab", k=chance.randint(1, 5)))
        engine.add(str(number), prompt_tokens(blocks, chance.randint(0, 3), BLOCK), max_tokens=8)
        for _ in range(chance.randint(1, 6)):
            engine.step()
            assert one.believed() <= one.held()
        if chance.random() < 0.2 and str(number) in engine.scheduler.requests:
            engine.abort(str(number))
    engine.run_to_idle()
    assert one.believed() == one.held()
    assert one.router.removed == 0


def test_a_block_that_a_lookup_misses_is_told_as_removed_and_as_stored_when_it_is_again(watch):
    one = watch()
    one.serve(PROMPT)
    one.engine.pool.evict_blocks(set(range(1, one.engine.shape.num_blocks)))
    lost = bytes(one.engine.requests["0"].block_hashes[2])
    assert one.engine.clients["rank0"].remove(
        [k for k in one.engine.stored_keys() if lost.hex() in one.engine.key_of(k)]
    ) == [0]
    gate = hold(one.engine.clients["rank0"], "put")
    one.engine.add("again", PROMPT)
    one.engine.run(gate.reached.is_set)
    assert lost not in one.believed()
    assert one.believed() == one.held()
    gate.open()
    one.engine.run_to_idle()
    assert one.believed() == one.held()
    assert (len(one.held()), one.router.removed) == (5, 1)


def test_a_restarted_engine_tells_what_it_loads_so_that_its_tree_has_a_root(watch):
    watch().serve(PROMPT)
    warm = watch()
    warm.serve([*PROMPT, *range(200, 208)])
    assert warm.believed() == warm.held()
    assert len(warm.held()) == 7


@pytest.mark.parametrize("of_the_store", [True, False])
def test_a_reset_removes_every_block_once(watch, of_the_store):
    one = watch()
    one.serve(PROMPT)
    assert one.engine.scheduler.reset_prefix_cache(reset_connector=of_the_store)
    one.serve([1, 2])
    assert (one.believed(), one.router.cleared) == (set(), 1)
    one.serve([*PROMPT, 7])
    assert one.believed() == one.held()
    assert (len(one.held()), one.router.removed) == (5, 5)


def test_a_reset_that_core_refuses_takes_only_the_stores_blocks_away(watch):
    """What is on its way then is stored under keys that nobody looks up any more."""
    one = watch(transfer_mode="direct")  # staged, the blocks would be free already
    one.serve(PROMPT)
    gate = hold(one.engine.clients["rank0"], "put")
    one.engine.add("runs", [1, 2, 3, 4, 5], max_tokens=8)
    one.engine.run(gate.reached.is_set)
    assert not one.engine.scheduler.reset_prefix_cache(reset_connector=True)
    gate.open()
    one.engine.run_to_idle()
    assert one.engine.connector.snapshot()["store_jobs"]["done"] == 2
    assert (one.believed(), one.router.cleared, one.router.removed) == (set(), 0, 5)


def test_events_say_whose_adapter_which_group_and_where(watch, tmp_path):
    one = watch()
    one.serve(PROMPT)
    one.engine.serve_with("styled", PROMPT, adapter=make_adapter(tmp_path / "adapter"))
    assert len(one.believed()) == 10
    event, styled = one.router.stored
    assert (styled.lora_id, styled.lora_name, styled.extra_keys) == (1, "style", [("style",)] * 5)
    assert (event.medium, event.locality, event.ownership) == ("CPU", "REMOTE", "mooncake")
    assert (event.group_idx, event.kv_cache_spec_kind, event.block_size) == (0, "full_attention", BLOCK)
    assert (event.lora_id, event.lora_name, event.extra_keys) == (None, None, [None] * 5)


def test_local_events_name_no_other_owner(watch):
    one = watch(local_kv_events=True)
    one.serve(PROMPT)
    assert one.believed() == one.held()
    [event] = one.router.stored
    assert (event.medium, event.locality, event.ownership) == ("CPU", "LOCAL", None)


def test_only_whole_blocks_are_told(watch):
    """Where a hit may end within a block, what a prompt's end leaves is stored and loaded beside them."""
    first, second = (watch(windows=(None, STATE), unit=1) for _ in range(2))
    first.serve([*PROMPT, 1, 2])
    second.serve([*PROMPT, 1, 2, 3, 4])
    assert second.engine.loaded == {"0": 21}
    for watched in (first, second):
        names = watched.engine.names
        told, held = watched.believed(), watched.held() & names.keys()
        assert any(len(names[h]) % BLOCK for h in held)
        assert told == {h for h in held if len(names[h]) % BLOCK == 0}


def test_no_more_are_remembered_than_allowed_and_the_oldest_are_told_as_removed(watch, monkeypatch):
    monkeypatch.setattr(events_module, "MOST_TOLD", 7)
    one = watch()
    one.serve(PROMPT)
    one.serve(list(range(200, 220)))
    assert (len(one.believed()), one.router.removed) == (7, 3)


def test_a_write_back_is_told_with_its_tokens_although_its_request_is_gone(watch):
    watched = watch(write_policy="write_back")
    watched.serve(PROMPT)
    assert watched.believed() == set()
    for first in range(10):
        watched.serve([first, *PROMPT])
        assert watched.believed() == watched.held()
    assert watched.believed() >= set(watched.engine.requests["0"].block_hashes[:5])


def test_a_block_is_told_as_removed_when_its_period_ends_and_as_stored_in_the_next(watch, monkeypatch):
    period = periods.dated(NO_LABEL, 1_800_000_000, 86_400)
    clock = WallClock(monkeypatch, period.begin)
    one = watch(max_age_s=86_400)
    one.serve(PROMPT)
    told = one.believed()
    assert len(told) == 5

    clock.set(periods.end_of_period(period))
    one.serve([1, 2])
    assert one.believed() == set()
    one.serve(PROMPT)
    assert (one.believed(), one.router.removed) == (told, 5)
