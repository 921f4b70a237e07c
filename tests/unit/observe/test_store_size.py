"""The start line about the store's size."""

import logging

import pytest

from kvledger.cache.groups import Group, GroupPlan
from kvledger.config import load_settings
from kvledger.observe.store_size import say_store_size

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
def test_one_line_compares_store_and_cache_and_the_advised_size_is_enough(gibibytes, level, says, caplog):
    caplog.set_level(logging.INFO)
    say_store_size(load_settings({}, {}), PLAN, gibibytes << 30)
    (record,) = caplog.records
    assert record.levelno == level
    assert says in record.getMessage()
