"""Who waits for whose load, and for how long at most."""

from kvledger.scheduler.lookup.loads_in_flight import LoadsInFlight

BOUND_S = 10.0
NAMES = [b"a", b"b", b"c"]


def in_flight() -> LoadsInFlight:
    """Request "first" loads a, b and c."""
    loads = LoadsInFlight(BOUND_S)
    loads.begin("first", NAMES, 0)
    return loads


def test_whoever_needs_a_block_next_that_is_being_loaded_waits():
    loads = in_flight()
    assert [loads.holds_back("second", name, 1.0) for name in [*NAMES, b"d"]] == [True, True, True, False]


def test_nobody_waits_for_a_load_that_is_over():
    loads = in_flight()
    loads.end("first")
    assert not loads.holds_back("second", b"a", 1.0)


def test_a_request_waits_no_longer_than_the_bound_whoever_loads_meanwhile():
    loads = in_flight()
    assert loads.holds_back("third", b"a", 1.0)
    loads.end("first")
    loads.begin("second", NAMES, 0)
    assert loads.holds_back("third", b"a", 1.0 + BOUND_S - 0.1)
    assert not loads.holds_back("third", b"a", 1.0 + BOUND_S)


def test_the_bound_is_that_of_one_admission():
    loads = in_flight()
    loads.forget("second")  # as it was never held back
    loads.holds_back("second", b"a", 0.0)
    loads.forget("second")
    assert loads.holds_back("second", b"a", BOUND_S)


def test_the_end_of_one_of_two_loads_of_a_block_leaves_the_others():
    """After the bound somebody else has begun to load it, too."""
    loads = in_flight()
    loads.begin("second", NAMES[1:], 0)
    loads.end("first")
    assert [loads.holds_back("third", name, 1.0) for name in NAMES] == [False, True, True]


def test_after_a_reset_nobody_waits():
    loads = in_flight()
    loads.clear()
    assert not loads.holds_back("second", b"a", 1.0)
    assert loads.most_urgent() == float("inf")


def test_the_most_urgent_load_counts_until_the_last_load_of_its_priority_ends():
    loads = LoadsInFlight(BOUND_S)
    for request, priority in (("a", -1), ("b", -1), ("c", 5), ("c", 3)):
        loads.begin(request, NAMES, priority)
    urgency = []
    for request in "abc":
        urgency.append(loads.most_urgent())
        loads.end(request)
    assert [*urgency, loads.most_urgent()] == [-1, -1, 3, float("inf")]
