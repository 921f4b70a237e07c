"""Who waits for whose load, and for how long at most."""

from collections import defaultdict

import pytest

from kvledger.scheduler.lookup.hit_state import HitState
from kvledger.scheduler.lookup.loads_in_flight import LoadsInFlight

BOUND_S = 10.0
NAMES = [b"a", b"b", b"c"]


@pytest.fixture
def states():
    return defaultdict(lambda: HitState(None))


def in_flight(states) -> LoadsInFlight:
    """Request "first" loads a, b and c."""
    loads = LoadsInFlight(BOUND_S)
    loads.begin(states["first"], NAMES)
    return loads


def test_whoever_needs_a_block_next_that_is_being_loaded_waits(states):
    loads = in_flight(states)
    assert [loads.holds_back(states["second"], name, 1.0) for name in [*NAMES, b"d"]] == [True, True, True, False]


def test_nobody_waits_for_a_load_that_is_over(states):
    loads = in_flight(states)
    loads.end(states["first"])
    assert not loads.holds_back(states["second"], b"a", 1.0)


def test_a_request_waits_no_longer_than_the_bound_whoever_loads_meanwhile(states):
    loads = in_flight(states)
    assert loads.holds_back(states["third"], b"a", 1.0)
    loads.end(states["first"])
    loads.begin(states["second"], NAMES)
    assert loads.holds_back(states["third"], b"a", 1.0 + BOUND_S - 0.1)
    assert not loads.holds_back(states["third"], b"a", 1.0 + BOUND_S)


def test_the_end_of_one_of_two_loads_of_a_block_leaves_the_others(states):
    """After the bound somebody else has begun to load it, too."""
    loads = in_flight(states)
    loads.begin(states["second"], NAMES[1:])
    loads.end(states["first"])
    assert [loads.holds_back(states["third"], name, 1.0) for name in NAMES] == [False, True, True]


def test_after_a_reset_nobody_waits(states):
    loads = in_flight(states)
    loads.clear()
    assert not loads.holds_back(states["second"], b"a", 1.0)


def test_a_load_from_before_a_reset_does_not_end_a_later_load(states):
    loads = in_flight(states)
    loads.clear()
    loads.begin(states["second"], NAMES[1:])
    loads.end(states["first"])
    assert [loads.has(name) for name in NAMES] == [False, True, True]
    assert states["first"].load_in_flight is None
