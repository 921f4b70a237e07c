"""When a hit is worth loading."""

import pytest

from kvledger.scheduler.lookup.load_cost import LONGEST_PAUSE_S, SLOW_IN_A_ROW, SLOW_STORE, WARN_EVERY_S, LoadCost

TOKENS, TOKEN_S = 1000, 0.001


def after(*seconds, token_s=TOKEN_S):
    cost = LoadCost(lambda: token_s)
    for took in seconds:
        cost.begin(TOKENS, 0.0)
        cost.took(TOKENS, took)
    return cost


@pytest.mark.parametrize(
    ("seconds", "pays"),
    [((), True), ((2, 2), True), ((2, 2, 2), False), ((1, 1, 1), True), ((2, 2, 2, 0.5, 2, 2), True)],
)
def test_only_slow_loads_in_a_row_end_the_loads(seconds, pays):
    assert after(*seconds).pays(TOKENS, 1.0) == pays


def test_slow_short_loads_say_nothing_about_long_ones():
    assert after(2, 2, 2).pays(8 * TOKENS, 1.0)


@pytest.mark.parametrize(("seconds", "pays"), [(1.9, True), (2.1, False)])
def test_an_engine_that_was_never_timed_declines_only_very_slow_loads(seconds, pays):
    assert after(*[seconds] * SLOW_IN_A_ROW, token_s=None).pays(TOKENS, 1.0) == pays


def test_a_load_that_takes_exactly_as_long_as_computing_pays():
    assert after(2, 2, 2, token_s=None).pays(TOKENS, 1.0)


def test_the_last_load_decides_when_the_next_trial_is_due():
    assert [after(2, 3, 5).pays(TOKENS, now) for now in (99.9, 100.0)] == [False, True]


def test_the_warning_is_repeated_as_soon_as_its_interval_is_over(caplog):
    cost = after(2, 2, 2)
    for now in (0.0, WARN_EVERY_S - 1, WARN_EVERY_S):
        cost.begin(TOKENS, now)
        cost.pays(TOKENS, now)
    assert len(caplog.messages) == 2


def one_client(cost, load_s, begin, end):
    """Serves one hit after the other. Returns how many requests it served, and how many of them were loaded."""
    now, served, loaded = begin, 0, 0
    while now < end:
        served += 1
        if cost.pays(TOKENS, now):
            cost.begin(TOKENS, now)
            cost.took(TOKENS, load_s)
            now, loaded = now + load_s, loaded + 1
        else:
            now += TOKENS * TOKEN_S
    return served, loaded


@pytest.mark.parametrize("load_s", [1.1, 3, 15])
def test_a_slow_store_costs_little_and_a_store_that_is_fast_again_is_used(load_s):
    cost = after()
    served, _ = one_client(cost, load_s, 0, 3600)
    assert served > 0.93 * 3600
    one_client(cost, 0.1, 3600, 3601 + LONGEST_PAUSE_S)
    assert one_client(cost, 0.125, 4000, 4010) == (80, 80)


def test_the_warning_has_both_times_and_is_rare(caplog):
    one_client(after(), 3, 0, 1.5 * WARN_EVERY_S)
    assert ["took 3.000 s and computing takes 1.010 s" in line for line in caplog.messages] == [True, True]
    assert SLOW_STORE in caplog.text


@pytest.mark.parametrize(("seconds", "expected_s"), [((), 9), ((2, 3, 5), 5)])
def test_a_load_is_expected_to_take_as_long_as_the_last_load(seconds, expected_s):
    cost = after(*seconds)
    assert cost.has_failed is False
    assert cost.expected_s(TOKENS, unknown_s=9) == expected_s
    cost.has_failed = True
    assert cost.expected_s(TOKENS, unknown_s=9) == float("inf")


def test_a_prefetched_load_speaks_only_for_prefetched_hits():
    cost = after(5, 5, 5)
    cost.took(TOKENS, 0.5, was_prefetched=True)
    assert (cost.pays(TOKENS, 1.0, is_prefetched=True), cost.pays(TOKENS, 1.0)) == (True, False)
    assert cost.expected_s(TOKENS, unknown_s=9) == 5
