"""The hit rates of small fleets, counted by hand. A request arrives each second, and a block has two tokens."""

from array import array

import pytest

from kvledger.analysis.sizing.fleet import DAY_S, USABLE, Fleet
from kvledger.analysis.sizing.period import Period
from kvledger.analysis.sizing.routing import Routing, route
from kvledger.analysis.sizing.trace import Request
from kvledger.analysis.sizing.traffic import Traffic
from kvledger.scheduler.request_log.format import Facts


def fleet(prompts, *, engine="", facts=None, engines="a", first=0):
    requests = [
        Request(1000 * at, engine, 2 * len(prompt), 0, 2, array("Q", list(prompt)).tobytes())
        for at, prompt in enumerate(prompts, 5)
    ]
    traffic = Traffic(len(requests), requests.__getitem__)
    targets = route(traffic, Routing.RECORDED, engines)
    return Fleet(traffic, targets, lambda _: Facts(**{"token_bytes": 5} | (facts or {})), Period(traffic.at_s, first))


@pytest.mark.parametrize("tier", USABLE)
@pytest.mark.parametrize(("blocks", "hit_rate", "fills"), [(4.01, 0.5, False), (3.99, 0.375, True)])
def test_only_a_share_of_a_tier_holds_prompts(tier, blocks, hit_rate, fills):
    outcome = fleet([b"abcd"] * 2).outcome(tier, 10 * blocks / USABLE[tier])
    assert (outcome.hit_rate, outcome.fills) == (hit_rate, fills)


@pytest.mark.parametrize(
    ("warm_up", "hit_rate", "written_per_s"), [(0, 2 / 4, 20 / 3), (2, 1 / 2, 10), (3, 1, None)], ids=str
)
def test_the_warm_up_is_not_counted(warm_up, hit_rate, written_per_s):
    outcome = fleet([b"a", b"a", b"b", b"b"], first=warm_up).outcome("disk", 999)
    assert outcome[:2] == pytest.approx((hit_rate, written_per_s and written_per_s * DAY_S))


def test_prompts_without_tokens_hit_nothing():
    assert fleet([b"a", b""], first=1).unlimited.hit_rate == 0


@pytest.mark.parametrize(("engine", "engines"), [("", 3), ("named", 1)])
def test_only_requests_without_an_engine_are_spread(engine, engines):
    made = fleet([b"a"] * 30, engine=engine, engines="abc", facts={"cache_size": 2, "cache_per_token": 1})
    assert (made.engines, made.own_hit_rate) == (engines, (30 - engines) / 30)


@pytest.mark.parametrize(("cache_size", "hit"), [(4, 2), (3, 1), (0, 0)])
def test_an_engines_own_cache_has_its_own_size_and_unit(cache_size, hit):
    assert fleet([b"ab"] * 2, facts={"cache_size": cache_size, "cache_per_token": 1}).own_hit_rate == hit / 4


def test_only_the_store_keeps_an_idle_chat_beside_a_busy_chat():
    prompts = [b"z", *(b"a" * length for length in range(1, 21)), b"z"]
    facts = {"token_bytes": 0.5, "state_bytes": 8, "cache_size": 70, "cache_per_token": 0.5, "cache_per_state": 8}
    made = fleet(prompts, facts=facts, first=21)
    assert (made.own_hit_rate, made.outcome("disk", 70 / USABLE["disk"]).hit_rate) == (0, 1)
