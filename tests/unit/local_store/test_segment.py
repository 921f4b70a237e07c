"""How much memory the store of a host gets."""

import pytest

from kvledger.cli.doctor import memory_fits
from kvledger.local_store import launch
from kvledger.settings.loading import load_settings
from tests.unit.refusals import refuses

GIB = 1 << 30


@pytest.fixture(autouse=True)
def small_host(monkeypatch):
    monkeypatch.setattr(launch, "memory_available", lambda: 3 * GIB)
    monkeypatch.setattr("kvledger.mooncake.host.memory.memory_available", lambda: 3 * GIB)


def test_a_small_host_starts_with_the_defaults():
    assert launch._segment_bytes(load_settings({}, {})) == 3 * GIB // 2


def test_a_size_that_somebody_has_set_is_refused_where_it_does_not_fit():
    assert launch._segment_bytes(load_settings({"global_segment_size": 2 * GIB}, {})) == 2 * GIB
    with refuses("global_segment_size"):
        launch._segment_bytes(load_settings({"global_segment_size": 4 * GIB}, {}))


def test_the_local_store_leaves_room_for_its_engine():
    with refuses("global_segment_size"):
        launch._segment_bytes(load_settings({"global_segment_size": 3 * GIB - 1}, {}))


def test_the_memory_of_all_ranks_of_a_host_must_fit():
    settings = load_settings({"master_server_address": "127.0.0.1:1", "global_segment_size": GIB}, {})
    assert list(memory_fits(settings, 2)) == []
    (finding,) = memory_fits(settings, 4)
    assert "for each of 4 ranks" in finding.text
