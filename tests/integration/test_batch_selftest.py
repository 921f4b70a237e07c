"""A rank's self-test moves a batch of KV blocks through a real store."""

import contextlib
import ctypes
import math
import threading
from types import SimpleNamespace

import pytest
import torch

from kvledger.errors import StoreError
from kvledger.local_store.attachment import running_local_store
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.native import MooncakeClient
from kvledger.mooncake.selftest import MARK, OBJECT_BYTES
from kvledger.runtime.times import UNREACHABLE_PEER_S
from kvledger.settings.loading import load_settings
from kvledger.worker import selftest
from kvledger.worker.selftest import MOST_BYTES, batch_bytes, check_round_trip
from tests.support import ranks
from tests.support.clock import FakeClock
from tests.support.limits import HANG_S

MIB = 1 << 20
BATCH = (256 << 10) // ranks.OBJECT_BYTES
both_modes = pytest.mark.parametrize("mode", ["staged", "direct"])


@pytest.fixture
def rank(make_rank, store, mode):
    """Whatever the test does, the blocks are unchanged afterwards and no object stays."""
    made = make_rank(seed=1, transfer_mode=mode)
    before = {name: cache.clone() for name, cache in made.caches.items()}
    yield made
    assert all(torch.equal(before[name], cache) for name, cache in made.caches.items())
    assert not [key for key in list_keys(store.metrics_port) if MARK in key]


def failure(rank, **options) -> tuple[str, int | None]:
    with pytest.raises(StoreError) as caught:
        check_round_trip(rank.threads, MOST_BYTES, "tcp", **options)
    return caught.value.operation, caught.value.code


@both_modes
def test_a_batch_has_the_ranges_of_a_real_job_and_is_not_counted(rank, mode):
    put, ranges = rank.client.put, []

    def counting(keys, pointers, sizes):
        ranges.append([len(one) for one in pointers])
        return put(keys, pointers, sizes)

    rank.client.put, rank.side.meter.on = counting, True
    assert check_round_trip(rank.threads, MOST_BYTES, "tcp") == BATCH
    assert ranges == [[ranks.LAYERS + 1 if mode == "direct" else 1] * BATCH]
    assert check_round_trip(rank.threads, 1, "tcp") == 1
    assert not rank.side.meter.take({})


@both_modes
def test_wrong_bytes_are_found(rank):
    get = rank.client.get
    for end in (0, -1):  # KV, then the trailer's tag

        def flipping(keys, pointers, sizes, end=end):
            answer = get(keys, pointers, sizes)
            ctypes.c_uint8.from_address(pointers[-1][end] + (sizes[-1][end] - 16 if end else 0)).value ^= 1
            return answer

        rank.client.get = flipping
        assert failure(rank) == ("self-test (compare)", None)


@both_modes
def test_every_rank_of_an_engine_notices_a_get_that_moves_nothing(engines, monkeypatch, mode):
    get = MooncakeClient.get

    def idle(client, keys, pointers, sizes):
        if client.name == "rank1" and sizes != [[OBJECT_BYTES]]:
            return [sum(size) for size in sizes]
        return get(client, keys, pointers, sizes)

    monkeypatch.setattr(MooncakeClient, "get", idle)
    with pytest.raises(StoreError) as caught:
        engines(ranks=2, transfer_mode=mode, integrity="off")
    step = "get" if mode == "staged" else "compare"  # the cipher refuses the bytes before anybody compares them
    assert caught.value.operation == f"self-test ({step})"


@pytest.mark.parametrize("mode", ["direct"])
def test_a_call_that_fails_raises_or_hangs_stops_the_start(rank, monkeypatch):
    monkeypatch.setattr(selftest, "DEAD_OWNER_S", 0.0)
    rank.client.get = lambda keys, *_: [-800] * len(keys)
    assert failure(rank) == ("self-test (get)", -800)
    rank.client.put = rank.client.get
    assert failure(rank) == ("self-test (put)", -800)
    rank.client.put = lambda *_: 1 / 0
    assert failure(rank) == ("self-test (put)", None)
    over = threading.Event()
    rank.client.put = lambda *_: over.wait(HANG_S)
    assert failure(rank, timeout_s=0.0) == ("self-test (put)", None)
    over.set()


def failing_first_rows(rank, calls: float):
    """The first row of so many puts goes to an owner that cannot be reached. Returns the list of the puts."""
    put, seen = rank.client.put, []

    def troubled(keys, pointers, sizes):
        seen.append(keys)
        if len(seen) > calls or len(keys) == 1:
            return put(keys, pointers, sizes)
        return [-800, *put(keys[1:], pointers[1:], sizes[1:])]

    rank.client.put = troubled
    return seen


@both_modes
def test_a_put_that_fails_once_and_an_evicted_object_do_not_stop_the_start(rank, caplog):
    failing_first_rows(rank, 1)
    get = rank.client.get
    rank.client.get = lambda keys, *places: (rank.client.remove(keys[:1]), get(keys, *places))[1]
    assert check_round_trip(rank.threads, MOST_BYTES, "tcp") == BATCH - 1
    assert not caplog.messages


@pytest.mark.parametrize("mode", ["staged"])
def test_an_owner_that_is_never_reached_is_named_although_other_owners_work(rank, monkeypatch, caplog):
    monkeypatch.setattr(selftest, "DEAD_OWNER_S", 1.0)
    puts = failing_first_rows(rank, math.inf)
    assert check_round_trip(rank.threads, MOST_BYTES, "tcp") == BATCH - 1
    assert "same protocol" in caplog.text
    assert {len(keys) for keys in puts} == {BATCH}


@pytest.mark.parametrize("mode", ["staged"])
def test_the_retries_of_some_cache_groups_leave_the_next_group_its_time(rank, monkeypatch):
    """With an unreachable owner each group repeats its puts, and a real put may take seconds to fail."""
    clock, allowed = FakeClock(), []
    monkeypatch.setattr(selftest, "time", SimpleNamespace(sleep=clock.sleep))
    monkeypatch.setattr(selftest, "running_time", clock)
    monkeypatch.setattr(selftest, "call_within", lambda _name, call, limit_s: allowed.append(limit_s) or call())
    layouts = rank.threads.save.context.objects.layouts
    for group in (1, 2):
        monkeypatch.setitem(layouts, group, layouts[0])
    failing_first_rows(rank, math.inf)
    assert check_round_trip(rank.threads, MOST_BYTES, "tcp") == 3 * (BATCH - 1)
    assert min(allowed) > UNREACHABLE_PEER_S


def test_a_store_that_is_smaller_than_a_block_does_not_stop_the_start(tmp_path, keys):
    with running_local_store(tmp_path, 16 * MIB) as small:
        rank = ranks.Rank(
            small,
            keys,
            layers=1,
            shape=(1, 5 * MIB),
            transfer_mode="direct",
            staging_bytes="64MiB",
            max_batch_bytes="32MiB",
        )
        with contextlib.closing(rank.side):
            assert check_round_trip(rank.threads, MOST_BYTES, "tcp") == 0


@pytest.mark.parametrize(
    ("extra", "expected"),
    [
        ({}, 8 * MIB),
        ({"global_segment_size": "256MiB"}, MIB),
        ({"global_segment_size": "256MiB", "master_server_address": "127.0.0.1:1"}, 4 * MIB),
        ({"mode": "standalone-store", "master_server_address": "127.0.0.1:1"}, 8 * MIB),
    ],
)
def test_four_ranks_take_a_small_part_of_the_store(extra, expected):
    assert batch_bytes(load_settings(extra, {}), 4) == expected
