"""Subclasses of `SchedulerSide` that were written for 0.7.0 or earlier."""

import threading
from dataclasses import replace

import pytest

from kvledger.scheduler.side import SchedulerSide
from tests.support.cores import start_under_core
from tests.support.live import PROMPT, FaultyConnector
from tests.support.processes import wait_until


class OwnSide(SchedulerSide):
    """Names each argument of 0.7.0, and overrides its calls of the start and its events."""

    def __init__(self, *, settings, plan, keys, ledger, lookups, may_save, decoded_only, recorder, clock, meter):
        given = {name: value for name, value in locals().items() if name not in ("self", "__class__")}
        super().__init__(**given)
        self.calls = []

    def use_tiers(self, tiers):
        self.calls.append("use_tiers")
        super().use_tiers(tiers)

    def fit_queue(self, *, step_tokens, prefetch_blocks):
        self.calls.append(("fit_queue", step_tokens, prefetch_blocks > 0))
        super().fit_queue(step_tokens=step_tokens, prefetch_blocks=0)

    def watch_ranks(self, ranks, vllm_config):
        self.calls.append("watch_ranks")
        super().watch_ranks(ranks, vllm_config)

    def record_requests(self, directory, read_space):
        super().record_requests(directory / "own", read_space)

    def step_ended(self, output=None):
        self.calls.append("step_ended")
        super().step_ended(output)

    def reset_refused(self):
        self.calls.append("reset_refused")
        super().reset_refused()


class Connector(FaultyConnector):
    parts = replace(FaultyConnector.parts, scheduler_side=OwnSide)


def test_each_override_is_called_and_takes_effect(engines, tmp_path):
    records = tmp_path / "records"
    engine = start_under_core(engines, connector=Connector, disk_dir=str(tmp_path / "disk"), record_dir=str(records))
    side = engine.connector.scheduler_side
    assert side.calls == ["use_tiers", ("fit_queue", 64, True), "watch_ranks"]
    assert side._hits.prefetches.most_blocks == 0
    engine.add("a", PROMPT)
    engine.step()
    assert not engine.core.reset_prefix_cache()
    engine.assert_right()
    assert side.calls[3:5] == ["reset_refused", "step_ended"]
    assert (side.version(), side.epochs.alone, len(side.tiers), side.superseder) == ("default", False, 1, None)
    assert side.hears_of_outputs
    assert side.early_loads.are_possible
    side.close()
    assert [path.name for path in records.iterdir()] == ["own"]


def test_an_engine_without_a_prefix_cache_gives_no_unknown_argument(engines, without_prefix_cache):
    engine = engines(connector=Connector)
    assert [engine.serve(name, PROMPT) for name in "ab"] == [0, 16]
    engine.assert_right()


def test_a_side_that_fails_in_its_constructor_leaves_no_thread(engines, monkeypatch):
    def lookup_threads():
        return {thread for thread in threading.enumerate() if "lookup" in thread.name}

    def fail(*_arguments):
        started.update(lookup_threads() - before)
        raise MemoryError

    before, started = lookup_threads(), set()
    monkeypatch.setattr("kvledger.identity.ranks.Ranks.start", fail)
    with pytest.raises(MemoryError):
        engines()
    assert started
    wait_until(lambda: not started & lookup_threads())
