"""The start line about the store's size."""

import re
from dataclasses import replace

import pytest

from kvledger.cache.groups import Group, GroupPlan
from kvledger.mooncake.host import memory
from kvledger.observe.store_size import say_store_size
from kvledger.secret import Secret
from tests.support.secret_files import FIRST
from tests.support.storage import storage_of

GROUP = Group(index=0, block_size=16, layer_names=("a",))
PLAN = GroupPlan(
    groups=(GROUP,), hash_block_size=16, num_blocks=20_000, num_ranks=2, max_blocks_per_request=8, shard_bytes=1 << 20
)


@pytest.mark.parametrize(
    ("gibibytes", "text", "warning"),
    [
        (4, "holds about 25,552 tokens in 4 GiB", "holds about 25,552 tokens, and this engine's cache 320,000"),
        (4, "own cache holds 320,000 tokens", "kvledger store resize 151GiB"),
        (151, "holds about 964,848 tokens in 151 GiB", ""),
        (0, "has an unknown size (", ""),
        (0, "). This engine's own cache holds 320,000 tokens, so give the store 151 GiB", ""),
    ],
)
def test_the_store_is_compared_with_the_cache_and_the_advised_size_is_enough(
    gibibytes, text, warning, caplog, monkeypatch
):
    monkeypatch.setattr(memory, "memory_available", lambda: 1 << 40)
    assert text in say_store_size(storage_of(), PLAN, gibibytes << 30).text
    assert len(caplog.records) == bool(warning)
    assert warning in caplog.text


@pytest.mark.parametrize("left", [1, 3.5, 12, 100, 200, 400])
def test_each_advised_size_fits_beside_the_engine_and_ends_the_warning(left, caplog, monkeypatch):
    monkeypatch.setattr(memory, "memory_available", lambda: int(left * (1 << 30)))
    monkeypatch.setattr("kvledger.observe.store_size.shared_in_use", lambda: 0)
    say_store_size(storage_of(), PLAN, 1 << 30)
    (warning,) = caplog.messages
    caplog.clear()
    sizes = re.findall(r"(?:resize|global_segment_size to) (\d+)GiB", warning)
    for size in sizes:
        memory.check_segment(int(size) << 30, beside_engine=True)
        say_store_size(storage_of(), PLAN, int(size) << 30)
    assert not caplog.records
    assert bool(sizes) == (left >= 200)
    (disk,) = re.findall(r"disk tier of (\d+) GiB", warning)
    say_store_size(storage_of({"disk_dir": "/disk"}), PLAN, 1 << 30, int(disk) << 30)
    assert not caplog.records


@pytest.mark.parametrize(
    ("values", "described"),
    [
        ({}, "no disk tier, not encrypted"),
        ({"disk_dir": "/disk", "secret_file": "/secret"}, "disk tier in /disk, encrypted"),
    ],
)
def test_the_line_names_the_store_its_disk_tier_and_its_encryption(values, described):
    storage = replace(storage_of(values), master="127.0.0.1:1")
    assert f"of memory (local store at 127.0.0.1:1, {described})." in say_store_size(storage, PLAN, 151 << 30).text


@pytest.mark.parametrize(
    ("values", "described"),
    [
        ({}, "no disk tier, encrypted)"),
        ({"disk_dir": "/disk"}, "disk tier in /disk, encrypted except in the disk tier)"),
    ],
)
def test_the_stores_secret_is_not_said_to_encrypt_the_disk_tier(values, described):
    storage = replace(storage_of(values), store_secrets=(Secret(FIRST),))
    assert described in say_store_size(storage, PLAN, 151 << 30).text


def test_a_disk_counts(caplog):
    size = say_store_size(storage_of({"disk_dir": "/disk"}), PLAN, 4 << 30, 200 << 30)
    assert "and about 1,523,712 in 200 GiB of disk" in size.text
    assert not caplog.records
