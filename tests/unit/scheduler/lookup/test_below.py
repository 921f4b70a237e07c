"""Several lookups in two tiers at once. A prompt is written as the place of each block: "m" is the memory, "-" is nowhere."""

import itertools

import pytest

from kvledger.runtime.faults import Faults
from kvledger.runtime.times import ANSWER_SHARE
from kvledger.scheduler.lookup.below import ask_tiers
from kvledger.scheduler.lookup.other_writers import KeyQuery
from kvledger.scheduler.lookup.questions import Lookup
from kvledger.watched_tier import KEYS_PER_QUESTION
from tests.support.dict_tier import DictTier
from tests.support.limits import HANG_S
from tests.support.lookups import KEYS
from tests.support.watched import for_lookups

SHARDS = range(3)


class Site:
    def __init__(self) -> None:
        self.tiers = {name: DictTier(name) for name in "AB"}
        self.queries: list[KeyQuery] = []

    def add(self, *by_shard: str, **fields) -> None:
        """One text stands for all shards. All prompts have the same names, but each has its own epoch."""
        epoch = f"e{len(self.queries)}"
        names = [block.to_bytes(4) for block in range(len(by_shard[0]))]
        by_shard = by_shard if len(by_shard) > 1 else by_shard * len(SHARDS)
        for shard, places in enumerate(by_shard):
            for key, place in zip(KEYS.object_keys(shard=shard, names=names, epoch=epoch), places, strict=True):
                if place in self.tiers:
                    self.tiers[place].objects[key] = b""
        query = KeyQuery(Lookup(names, epoch, 0.0, **fields), names, KEYS.form, SHARDS)
        query.on_answer([[int(place == "m") for place in places] for places in by_shard])
        self.queries.append(query)

    def hits(self) -> list[str]:
        watched = [for_lookups(tier, Faults("lookups"), HANG_S / ANSWER_SHARE) for tier in self.tiers.values()]
        ask_tiers(watched, KEYS, self.queries, lambda: None)
        return [hit_of(query) for query in self.queries]


def hit_of(query: KeyQuery) -> str:
    places = [query.places[name].tier.name if name in query.places else "m" for name in query.names]
    text = "".join(place if found == 1 else "-" for place, found in zip(places, query.found, strict=True))
    return text if query.lookup.scanning else text[: query.leading]


def test_each_lookup_of_a_round_follows_its_prompt_through_the_tiers_up_to_its_own_gap():
    site = Site()
    prompts = ["".join(places) for places in itertools.product("-ABm", repeat=4)]
    for prompt in prompts:
        site.add(prompt)
    assert site.hits() == [prompt.partition("-")[0] for prompt in prompts]


@pytest.mark.parametrize("prompt", ["BABABA", "A" * (KEYS_PER_QUESTION + 2) + "BB"], ids=["alternating", "long"])
def test_one_hit_between_two_misses_takes_as_many_questions_as_it_needs(prompt):
    site = Site()
    for one in ("-A", prompt, "-B"):
        site.add(one)
    assert site.hits() == ["", prompt, ""]


@pytest.mark.parametrize(("odd_one", "hit"), [("Am", "AA"), ("A-", "A")])
def test_a_tier_must_have_each_shard_that_the_memory_lacks(odd_one, hit):
    site = Site()
    for shard in SHARDS:
        site.add(*(odd_one if other == shard else "AA" for other in SHARDS))
    assert site.hits() == [hit] * len(SHARDS)


def test_only_the_scan_of_a_round_looks_beyond_a_gap():
    site = Site()
    for scanning in (False, True, False):
        site.add("-B-A", scanning=scanning)
    assert site.hits() == ["", "-B-A", ""]


def test_a_tier_is_left_out_only_for_the_lookup_that_says_so():
    site = Site()
    for left_out in ("A", "", "B", "AB"):
        site.add("mBA", left_out=tuple(site.tiers[name] for name in left_out))
    assert site.hits() == ["mB", "mBA", "m", "m"]


def test_the_second_tier_is_asked_if_the_first_is_left_out():
    site = Site()
    site.add("BA", left_out=(site.tiers["A"],))
    assert site.hits() == ["B"]


@pytest.mark.parametrize(("failing", "hits"), [("A", ["", "B"]), ("B", ["A", ""])])
def test_a_failing_tier_leaves_the_hits_of_the_other(failing, hits):
    site = Site()
    site.add("AB")
    site.add("BA")
    site.tiers[failing].error = OSError()
    assert site.hits() == hits
