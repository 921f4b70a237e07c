"""The start line about the store's size."""

import logging
import re

import pytest

from kvledger.cache.groups import Group, GroupPlan
from kvledger.mooncake.host import memory
from kvledger.observe.store_size import say_store_size
from kvledger.settings.loading import load_settings

GROUP = Group(index=0, block_size=16, layer_names=("a",))
PLAN = GroupPlan(
    groups=(GROUP,), hash_block_size=16, num_blocks=20_000, num_ranks=2, max_blocks_per_request=8, shard_bytes=1 << 20
)


@pytest.mark.parametrize(
    ("gibibytes", "level", "says"),
    [
        (4, logging.WARNING, "holds about 25,552 tokens, and this engine's cache 320,000"),
        (4, logging.WARNING, "kvledger store resize 151GiB"),
        (151, logging.INFO, "the store of 151 GiB holds about 964,848 tokens"),
        (0, logging.INFO, "the store's size is unknown; give the store 151 GiB"),
    ],
)
def test_one_line_compares_store_and_cache_and_the_advised_size_is_enough(gibibytes, level, says, caplog, monkeypatch):
    monkeypatch.setattr(memory, "memory_available", lambda: 1 << 40)
    caplog.set_level(logging.INFO)
    say_store_size(load_settings({}, {}), PLAN, gibibytes << 30)
    (record,) = caplog.records
    assert record.levelno == level
    assert says in record.getMessage()


@pytest.mark.parametrize("left", [1, 3.5, 12, 100])
def test_the_advised_size_fits_beside_the_engine_or_the_advice_is_a_disk(left, caplog, monkeypatch):
    monkeypatch.setattr(memory, "memory_available", lambda: int(left * (1 << 30)))
    monkeypatch.setattr("kvledger.observe.store_size.shared_in_use", lambda: 0)
    say_store_size(load_settings({}, {}), PLAN, 1 << 30)
    advised = re.findall(r"resize (\d+)GiB", caplog.text)
    assert (bool(advised), "disk_dir" in caplog.text) == (left > 1, True)
    for size in advised:
        memory.check_segment(int(size) << 30, beside_engine=True)


def test_a_disk_counts(caplog):
    caplog.set_level(logging.INFO)
    say_store_size(load_settings({"disk_dir": "/disk"}, {}), PLAN, 4 << 30, 200 << 30)
    (record,) = caplog.records
    assert (record.levelno, "disk of 200 GiB holds about 1,523,712" in record.getMessage()) == (logging.INFO, True)
