"""The replay with vLLM's scheduler, both connectors and a real store."""

import itertools
from contextlib import closing
from dataclasses import replace
from functools import partial

import pytest

from bench.connectors import new_cluster, on_store
from bench.harness import IN_TREE, KVLEDGER, RAW, SIDES, Options
from bench.replay import cost, fleet, runs
from bench.replay.arrival import Arrival
from bench.replay.engine import POOL_BLOCKS, Scaled, Tally, serve, sleeping_engine
from bench.replay.models import MODELS
from bench.replay.trace import Trace
from bench.sides import BASELINE_COMMIT
from bench.stores import installed
from kvledger.mooncake.codes import Code
from kvledger.mooncake.host.installed import import_store

# The threads of the in-tree connector can only be ended with SystemExit.
pytestmark = [
    pytest.mark.long,
    pytest.mark.covers("bench/"),
    pytest.mark.filterwarnings("ignore:Exception in thread KVCacheStore"),
]
QUIET = Options(quick=True, say=lambda _: None)
LONG = 80
ARRIVALS = [Arrival(0, range(LONG), 64), Arrival(0.001, range(LONG + 2), 0), Arrival(0.002, [0, 1, 2, 99], 0)]


def replay_at_random(case, arrivals):
    return fleet.replay(case, arrivals, Trace("", arrivals).targets("random", case.engines))


@pytest.mark.parametrize(("routing", "first_turns"), [("session", 1), ("random", 2)])
def test_without_a_store_a_session_is_computed_once_on_each_of_its_engines(routing, first_turns):
    arrivals = [Arrival(turn, range(LONG), 0, session="chat") for turn in range(6)]
    case = fleet.Case(side=RAW, model="llama", blocks=0, engines=2)
    assert fleet.replay(case, arrivals, Trace("", arrivals).targets(routing, 2)).hits == (6 - first_turns) * LONG


@pytest.mark.parametrize("side", SIDES)
def test_only_blocks_that_arrived_count_as_hits(side):
    real = import_store().MooncakeDistributedStore

    def losing(name):
        def get(self, keys, *arguments):
            answers = getattr(real, name)(self, keys, *arguments)
            return [answers[0], int(Code.OBJECT_NOT_FOUND), answers[2]] if len(keys) == 3 else answers

        return get

    gets = {name: losing(name) for name in ("batch_get_into", "batch_get_into_multi_buffers")}
    with new_cluster(0, 64 << 20) as cluster, installed(type("Losing", (real,), gets)):
        cluster.start_owner(store_owners=1)
        engine = partial(sleeping_engine, side, ARRIVALS, Scaled(MODELS["llama"]), 0.01)
        with on_store(cluster.master_address), closing(engine()) as first, closing(engine()) as second:
            serve(first, ARRIVALS[:1], tally := Tally())
            serve(second, ARRIVALS[2:], tally)
    assert (tally.hits, bool(tally.failed_blocks)) == (1, True)


@pytest.mark.parametrize("model", ["kimi-k3", "gemma-4"])
def test_a_prompt_that_is_longer_than_the_usual_cache_has_room_for_its_states(model):
    arrivals = [Arrival(turn, range(POOL_BLOCKS + turn), 0) for turn in range(2)]
    case = fleet.Case(side=KVLEDGER, model=model, blocks=4 * POOL_BLOCKS, engines=1)
    assert replay_at_random(case, arrivals).hits == POOL_BLOCKS


@pytest.mark.mooncake_interface
@pytest.mark.parametrize(("pause_s", "leased"), [(0, 800), (60, 0)])
@pytest.mark.parametrize("side", SIDES)
def test_a_lease_ends_in_the_time_of_the_trace(side, pause_s, leased):
    """A hit leases a prompt, and new prompts then overflow the store. The last of them is saved in spite of the evictions."""
    first, *new = range(800), range(1000, 1700), range(2000, 2700), range(3000, 3700)
    arrivals = [Arrival(0, first, 0), Arrival(2, first, 0)]
    arrivals += [Arrival(3 + pause_s + turn, blocks, 0) for turn, blocks in enumerate([*new, first, new[-1]])]
    case = fleet.Case(side=side, model="llama", blocks=2400, engines=2, compression="off")
    tally = fleet.replay(case, arrivals, "0100001")
    assert (tally.hits, tally.failed_blocks) == (800 + leased + 700, 0)


def test_the_in_tree_connector_starts_on_the_smallest_store():
    assert replay_at_random(fleet.Case(side=IN_TREE, model="llama", blocks=1, engines=2), ARRIVALS).hits == LONG + 3


@pytest.mark.mooncake_interface
@pytest.mark.parametrize("model", ["qwen3.5", "gemma-4"])
@pytest.mark.parametrize("side", SIDES)
def test_a_store_holds_as_many_hybrid_prompts_for_both_connectors(side, model):
    """Four chats take half of the store. With each block at the size of a state, they would not fit."""
    arrivals = [
        Arrival(4 * turn + chat, range(1000 * chat, 1000 * chat + 250 + turn), 0)
        for turn in (0, 1)
        for chat in range(4)
    ]
    assert replay_at_random(fleet.Case(side=side, model=model, blocks=2400, engines=2), arrivals).hits == 4 * 250


@pytest.mark.deep
def test_a_store_with_room_for_all_blocks_reaches_all_possible_hits():
    found = runs.run(Trace("three", ARRIVALS), replace(QUIET, models=("llama",), against=BASELINE_COMMIT))
    assert [one["hits"] for one in found.notes["replays"]] == [LONG + 3] * 6
    assert {round(share) for (share,) in found.curves[0].series.values()} == {50}
    assert all(None not in (one.in_tree, one.kvledger) for one in found.measures)


def test_runs_without_hits_share_no_block():
    numbers = itertools.count()
    prompts = [one.blocks for _ in range(2) for one in cost.unshared(9 * ARRIVALS, numbers)]
    assert len(set().union(*prompts)) == sum(map(len, prompts)) == 2 * cost.SAMPLE_BLOCKS
