"""The replay with vLLM's scheduler, both connectors and a real store."""

import itertools

import pytest

from bench.harness import SIDES, Options
from bench.replay import caches, runs
from bench.replay.trace import Arrival, Trace
from bench.stores import installed
from kvledger.mooncake.codes import Code
from kvledger.mooncake.host.installed import import_store

# The threads of the in-tree connector can only be ended with SystemExit.
pytestmark = pytest.mark.filterwarnings("ignore:Exception in thread KVCacheStore")
QUIET = Options(quick=True, say=lambda _: None)
LONG = 80
"""More blocks than the in-tree connector can load with Mooncake's default queue."""
ARRIVALS = [Arrival(0, range(LONG), 64), Arrival(0.001, range(LONG + 2), 0), Arrival(0.002, [0, 1, 2, 99], 0)]


@pytest.mark.parametrize("side", SIDES)
def test_only_blocks_that_arrived_count_as_hits(side):
    real = import_store().MooncakeDistributedStore

    def losing(name):
        def get(self, keys, *arguments):
            answers = getattr(real, name)(self, keys, *arguments)
            return [answers[0], int(Code.OBJECT_NOT_FOUND), answers[2]] if len(keys) == 3 else answers

        return get

    gets = {name: losing(name) for name in ("batch_get_into", "batch_get_into_multi_buffers")}
    with installed(type("Losing", (real,), gets)):
        tally = runs.replay(side, ARRIVALS, runs.LAYERS_FIRST, runs.Setting(256, 10.0, 1.0), QUIET)
    assert (tally.hits, tally.stored) == (LONG + 1, LONG + 3)
    assert tally.failed_blocks


@pytest.mark.deep
def test_a_store_with_room_for_all_blocks_reaches_all_possible_hits():
    found = runs.run(Trace("three", ARRIVALS), QUIET)
    assert found.curves[0].series == {name: [100] for name in (*SIDES, runs.COMPRESSING, *runs.IDEAL)}
    assert [one["hits"] for one in found.notes["replays"]] == [LONG + 3] * 3
    assert all(None not in (one.in_tree, one.kvledger) for one in found.measures)


@pytest.mark.parametrize(("trace_s", "pace"), [(0, 1), (1, 1), (20, 10)])
def test_the_pace_follows_the_trial_and_is_never_slower_than_the_trace(trace_s, pace):
    arrivals = [Arrival(5 + at_s, range(runs.SAMPLE_BLOCKS), 0) for at_s in (0, trace_s)]
    assert runs.pace_for(arrivals, 1.0) == pytest.approx(pace)


def test_runs_without_hits_share_no_block():
    numbers = itertools.count()
    prompts = [one.blocks for _ in range(2) for one in runs.unshared(9 * ARRIVALS, numbers)]
    assert (caches.distinct(prompts), caches.possible_hits(prompts)) == (2 * runs.SAMPLE_BLOCKS, 0)
