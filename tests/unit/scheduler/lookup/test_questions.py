"""What a hit needs of a model with several groups: of each what its layers will look at, and nothing else."""

import itertools
import math
from collections.abc import Collection
from dataclasses import replace

import pytest

from kvledger.cache.groups import Group, GroupPlan
from kvledger.identity.names import group_names, piece_names
from kvledger.keys import KeySpace
from kvledger.scheduler.lookup.questions import WholeLookup
from tests.support.plans import full, make_plan, sliding

ROUNDS = 5
HASHES = [bytes([i]) * 4 for i in range(16)]
WINDOWS = [
    (full(), sliding(window=1)),
    (full(), sliding(window=7)),
    (sliding(0, window=3), full(1), sliding(2, window=9)),
    (sliding(0, window=5),),
]
CHUNKS = (full(), Group(index=1, block_size=4, layer_names=("chunked",), chunk=8))
SIZES = (full(block_size=8), sliding(block_size=4, window=5))


def lookup_of(plan: GroupPlan, hashes: list[bytes], first: int = 0) -> WholeLookup:
    most = len(hashes) * plan.hash_block_size
    names = group_names(plan, hashes)[first : plan.hit(most)]
    return WholeLookup(names, "", 0.0, plan=plan, first=first, most=most, name_of=piece_names(plan, hashes))


def blocks_of(plan: GroupPlan, name: bytes) -> tuple[int, int]:
    group = KeySpace(namespace="n", group=None if len(plan.groups) > 1 else plan.groups[0].index).group_of(name)
    return group, HASHES.index(name[:4])


def usable(plan: GroupPlan, tokens: int, local: int, stored: Collection[bytes], names: list[bytes]) -> bool:
    """Whether everything that is looked at behind so many tokens, and core has not itself, is in the store."""
    for name in names[: plan.count(tokens)]:
        group, last_hash = blocks_of(plan, name)
        (size, first) = next((g.block_size, g.first_seen(tokens)) for g in plan.groups if g.index == group)
        index = (last_hash + 1) * plan.hash_block_size // size - 1
        if index >= first and index * size >= local and name not in stored:
            return False
    return True


@pytest.mark.parametrize("groups", [*WINDOWS, CHUNKS, SIZES], ids=lambda gs: "+".join(g.layer_names[0] for g in gs))
@pytest.mark.parametrize("most", [1, 3, 100])
@pytest.mark.parametrize("rounds_here", [0, 1])
def test_the_longest_hit_that_is_usable_as_a_whole(groups, most, rounds_here):
    """Whatever two blocks are missing, and however many are asked for at a time."""
    plan = make_plan(*groups)
    size = plan.order.tokens
    hashes = HASHES[: ROUNDS * size // plan.hash_block_size]
    names = list(group_names(plan, hashes))
    first = plan.count(rounds_here * size)
    for gone in itertools.combinations(names, 2):
        stored = set(names) - set(gone)
        lookup, over = lookup_of(plan, hashes, first), False
        while not over:
            asked = lookup.next(most)
            assert asked, "there is something to ask until the lookup is over"
            over = lookup.on_answer(asked, [int(name in stored) for name in asked])
        longest = max(
            rounds
            for rounds in range(rounds_here, ROUNDS + 1)
            if rounds == rounds_here or usable(plan, rounds * size, rounds_here * size, stored, names)
        )
        assert first + lookup.found == plan.count(longest * size)
        hit = plan, longest * size, rounds_here * size
        assert sorted(lookup.needed()) == [name for name in names if not usable(*hit, set(names) - {name}, names)]
        assert (lookup.missed is None) or lookup.missed in gone
        assert (lookup.missed is not None) >= (longest < ROUNDS)


def test_a_long_document_without_windows_costs_a_few_calls_and_its_end_is_known():
    """The scan passes 1,990 ends, and each of its questions is a quarter longer than the last."""
    plan, calls = make_plan(full(), sliding(window=7)), 0
    hashes = [i.to_bytes(4, "big") for i in range(2048)]
    names = list(group_names(plan, hashes))
    stored = {*names[:4000:2], *names[:20]}
    lookup, over = lookup_of(plan, hashes), False
    while not over:
        asked, calls = lookup.next(512), calls + 1
        over = lookup.on_answer(asked, [int(name in stored) for name in asked])
    assert (lookup.found, lookup.reach) == (20, 4000)
    assert calls <= 4 + 1 + math.log(1990, 1.25) + 1


def test_a_store_that_fails_has_no_hit():
    plan = make_plan(full(), sliding())
    lookup = lookup_of(plan, HASHES)
    assert lookup.on_answer(lookup.next(3), [1, 1, -900])
    assert (lookup.found, lookup.missed, lookup.failed) == (0, None, True)


STATE = Group(index=1, block_size=2, layer_names=("state",), window=1, recurrent=True)
TAILS = replace(make_plan(full(), STATE, hash_block_size=1), tail_unit=1)


def name(group, tokens):
    return HASHES[tokens - 1] + bytes([group])


@pytest.mark.parametrize("local", [0, 4, 12])
@pytest.mark.parametrize("most", [1, 100])
def test_the_longest_tail_is_found_behind_any_block(local, most):
    """Two earlier prompts have ended anywhere within these 15 tokens, and one object is lost."""

    def needs(end):
        attention = {name(0, min(start + 4, end)) for start in range(local, end, 4)}
        return attention | {name(1, end)} if end > local else set()

    for ends in itertools.combinations(range(1, 16), 2):
        written = needs(ends[0]) | needs(ends[1])
        for lost in [None, *sorted(written)]:
            stored = written - {lost}
            lookup, over = lookup_of(TAILS, HASHES[:15], TAILS.count(local)), False
            while not over:
                asked = lookup.next(most)
                assert asked, "there is something to ask until the lookup is over"
                over = lookup.on_answer(asked, [int(one in stored) for one in asked])
            longest = max(end for end in range(local, 16) if needs(end) <= stored)
            assert local + TAILS.end(lookup.found) + lookup.tail_tokens == longest
            assert set(lookup.needed()) == needs(longest)


def test_a_store_that_fails_has_no_tail():
    lookup = lookup_of(TAILS, HASHES[:1])
    assert lookup.on_answer(lookup.next(3), [-900])
    assert (lookup.found, lookup.tail_tokens, lookup.failed) == (0, 0, True)
