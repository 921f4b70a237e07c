"""A pause of the engine's own process is no silent store or disk, but leases run out during it."""

import json

import pytest

from kvledger.runtime.clock import real_time, running_time
from tests.support.processes import python

NO_FAULT = {"hits": True, "pauses": 1, "faults": {}, "breakers": {}}


@pytest.fixture(scope="module")
def results(store, tmp_path_factory):
    folder = tmp_path_factory.mktemp("paused")
    ended = python("-m", "tests.integration.paused_engine", store.master_address, str(store.metrics_port), str(folder))
    assert ended.returncode == 0, ended.stderr
    return json.loads((folder / "results.json").read_text())


@pytest.mark.parametrize("tier", ["memory", "memory beside a folder", "folder"])
def test_a_pause_during_a_lookup_costs_no_hit_and_counts_no_fault(results, tier):
    assert results[tier] == NO_FAULT | {"asked": 1}


def test_an_answer_that_has_expired_during_a_pause_is_asked_for_again(results):
    assert results["expired"] == NO_FAULT | {"asked": 2}


def test_kept_blocks_expire_in_real_time_but_loads_and_steps_are_timed_in_running_time(engines):
    engine = engines()
    scheduler, rank = engine.connector.scheduler_side, engine.ranks[0].connector.rank_side
    clocks = scheduler._upkeep.retention.clock, scheduler._clock, rank.parts.clock
    assert clocks == (real_time, running_time, running_time)
