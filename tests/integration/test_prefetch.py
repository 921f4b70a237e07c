"""Hits from the disk that wait in vLLM's queue, on a real store. The tests count the reads of each file."""

from collections import Counter

import pytest

from kvledger.tiers.disk.tier import DiskTier
from kvledger_conformance.engine.compat import STATE
from tests.integration.test_overtaking import add
from tests.support.fleets import faults_of, random_prompt

HIT = 16
SIZES = {"num_blocks": 257, "max_model_len": 256, "max_num_seqs": 1}
KINDS = [
    {},
    {"ranks": 2},
    {"role": "kv_consumer"},
    {"compression": "zstd"},
    {"windows": (None, 8)},
    {"windows": (None, STATE)},
]


class Site:
    """The prompts 1 to 3 lie only on the disk. The engine runs one request at a time."""

    def __init__(self, engines, folder, monkeypatch, *, budget_blocks=None, **facts):
        facts = SIZES | {"disk_dir": str(folder.root)} | facts
        writer = engines(**facts | {"role": "kv_both"})
        for seed in (1, 2, 3):
            writer.serve(str(seed), self.prompt(seed))
        writer.await_files()
        writer.forget_objects()
        self._seeds = {name.hex(): seed for seed in (1, 2, 3) for name in writer.requests[str(seed)].block_hashes}
        if budget_blocks is not None:
            facts["max_prefetch_bytes"] = budget_blocks * writer.connector.scheduler_side._plan.stored_bytes
        self.engine = engines(**facts)
        self.reads = Counter()
        read = DiskTier.read_each
        monkeypatch.setattr(
            DiskTier, "read_each", lambda *arguments: self.reads.update(arguments[1]) or read(*arguments)
        )

    @staticmethod
    def prompt(seed):
        return random_prompt(seed)[: HIT + 1]

    def occupy(self):
        running = self.engine.add("running", random_prompt(0), max_tokens=200)
        self.engine.run(lambda: running.num_output_tokens)

    def add(self, *seeds, priority=0):
        for seed in seeds:
            add(self.engine, str(seed), self.prompt(seed), priority)

    def prefetched(self):
        """Lets the prefetches run. Returns how many files of each prompt have been read."""
        side = self.engine.connector.scheduler_side
        self.engine.step()
        for state in side._requests.values():
            if state.hit.lookup is not None:
                side._lookups.result(state.hit.lookup.lookup, 60.0)
        self.engine.step()
        self.engine.await_files()
        return Counter(self._seeds[key.rpartition("@")[2]] for key in self.reads.elements())

    def finish(self, hits):
        self.engine.abort("running")
        assert self.engine.run_to_idle() == hits * HIT
        self.engine.await_files()
        self.engine.assert_outputs()
        self.engine.assert_idle()
        assert set(self.reads.values()) == {1}
        assert self.reads.keys() <= set(self.engine.plain_keys())
        assert faults_of(self.engine) == {}


@pytest.fixture
def site(engines, folder, monkeypatch):
    return lambda **facts: Site(engines, folder, monkeypatch, **facts)


@pytest.mark.parametrize("facts", KINDS, ids=str)
def test_a_hit_that_does_not_wait_reads_each_file_once_and_then_lies_in_memory(site, facts):
    here = site(**facts)
    here.add(1)
    here.finish(hits=1)


@pytest.mark.parametrize("facts", KINDS, ids=str)
def test_a_waiting_hit_reads_all_its_files_before_it_has_a_block(site, facts):
    here = site(**facts)
    here.occupy()
    here.add(1)
    early = here.prefetched()
    assert not any(here.engine.scheduler.kv_cache_manager.get_block_ids("1"))
    here.finish(hits=1)
    assert early == {1: here.reads.total()}


@pytest.mark.parametrize(("budget", "early"), [(0, {}), (3, {1: 3}), (9, {1: 4, 2: 4})])
def test_the_first_hits_of_the_queue_get_the_budget(site, budget, early):
    here = site(budget_blocks=budget)
    here.occupy()
    here.add(1, 2, 3)
    assert here.prefetched() == early
    here.finish(hits=3)


def test_an_abort_passes_the_budget_on(site):
    here = site(budget_blocks=4)
    here.occupy()
    here.add(1, 2, 3)
    assert here.prefetched() == {1: 4}
    here.engine.abort("1")
    here.engine.abort("2")
    assert here.prefetched() == {1: 4, 3: 4}
    here.finish(hits=1)


def test_a_more_urgent_hit_passes_the_others(site):
    here = site(budget_blocks=4, policy="priority")
    here.occupy()
    here.add(1, 2, priority=2)
    assert here.prefetched() == {1: 4}
    here.add(3, priority=1)
    assert here.prefetched() == {1: 4, 3: 4}
    here.finish(hits=3)


def test_an_earlier_hit_in_memory_keeps_its_share_of_the_budget(site):
    here = site(budget_blocks=7)
    here.engine.serve("stored", here.prompt(4))
    assert here.engine.scheduler.reset_prefix_cache()
    here.occupy()
    here.add(4, 1)
    assert here.prefetched() == {}
    here.finish(hits=2)


def test_a_waiting_hit_is_prefetched_in_a_later_epoch(site):
    here = site()
    assert here.engine.scheduler.reset_prefix_cache(reset_connector=True)
    here.engine.serve("stored", here.prompt(1))
    here.engine.await_files()
    side = here.engine.connector.scheduler_side
    assert here.engine.clients["rank0"]._inner.remove_by_prefix(
        here.engine.stored_prefix(side._ledger.epoch), force=True
    )
    assert here.engine.scheduler.reset_prefix_cache()
    here.occupy()
    here.add(1)
    assert here.prefetched() == {1: 4}
    here.engine.abort("running")
    assert (here.engine.run_to_idle(), here.reads.total()) == (HIT, 4)
