"""How much memory the store of a host gets."""

import pytest

from kvledger.config import load_settings
from kvledger.local_store import embedded
from tests.unit.refusals import refuses

GIB = 1 << 30


@pytest.fixture(autouse=True)
def small_host(monkeypatch):
    monkeypatch.setattr(embedded, "memory_available", lambda: 3 * GIB)
    monkeypatch.setattr("kvledger.memory.memory_available", lambda: 3 * GIB)


def test_a_small_host_starts_with_the_defaults():
    assert embedded._segment_bytes(load_settings({}, {})) == 3 * GIB // 2


def test_a_size_that_somebody_has_set_is_refused_where_it_does_not_fit():
    assert embedded._segment_bytes(load_settings({"global_segment_size": 2 * GIB}, {})) == 2 * GIB
    with refuses("global_segment_size"):
        embedded._segment_bytes(load_settings({"global_segment_size": 4 * GIB}, {}))
