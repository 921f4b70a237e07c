"""What a hit needs of a model with several groups: of each what its layers will look at, and nothing else."""

import itertools
import math
from collections.abc import Collection

import pytest

from kvledger.cache.groups import Group, GroupPlan
from kvledger.identity.names import group_names
from kvledger.keys import KeySpace
from kvledger.scheduler.lookup.questions import Tail, TailLookup, WholeLookup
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
    names = list(group_names(plan, HASHES[: ROUNDS * size // plan.hash_block_size]))
    first = plan.count(rounds_here * size)
    for gone in itertools.combinations(names, 2):
        stored = set(names) - set(gone)
        lookup, over = WholeLookup(names[first:], "", 0.0, plan=plan, first=first), False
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
        assert lookup.needed() == [name for name in names if not usable(*hit, set(names) - {name}, names)]
        assert (lookup.missed is None) or lookup.missed in gone
        assert (lookup.missed is not None) >= (longest < ROUNDS)


def test_a_long_document_without_windows_costs_a_few_calls_and_its_end_is_known():
    """The scan passes 1,990 ends, and each of its questions is a quarter longer than the last."""
    plan, calls = make_plan(full(), sliding(window=7)), 0
    names = list(group_names(plan, [i.to_bytes(4, "big") for i in range(2048)]))
    stored = {*names[:4000:2], *names[:20]}
    lookup, over = WholeLookup(names, "", 0.0, plan=plan, first=0), False
    while not over:
        asked, calls = lookup.next(512), calls + 1
        over = lookup.on_answer(asked, [int(name in stored) for name in asked])
    assert (lookup.found, lookup.reach) == (20, 4000)
    assert calls <= 4 + 1 + math.log(1990, 1.25) + 1


def test_a_store_that_fails_has_no_hit():
    plan = make_plan(full(), sliding())
    lookup = WholeLookup(list(group_names(plan, HASHES)), "", 0.0, plan=plan, first=0)
    assert lookup.on_answer(lookup.next(3), [1, 1, -900])
    assert (lookup.found, lookup.missed, lookup.failed) == (0, None, True)


STATES = (full(), Group(index=1, block_size=4, layer_names=("state",), window=1, recurrent=True))


@pytest.mark.parametrize("rounds_here", [0, 1, 3])
def test_the_longest_tail_behind_the_blocks_that_are_there(rounds_here):
    """Or the longest hit of whole blocks; whatever is missing, the lookup says which tails are."""
    plan = make_plan(*STATES)
    names, first = list(group_names(plan, HASHES[:3])), plan.count(rounds_here * 4)
    ends = {2 * r: [Tail(t, [b"%d.%d.%d" % (r, t, g) for g in (0, 1)]) for t in (3, 2, 1)] for r in range(4)}
    tails = [tail for r in range(4) for tail in ends[2 * r]]
    for stored_tail, gone in itertools.product([None, *tails], [None, *names[::2]]):
        stored = {*names, *(stored_tail.names if stored_tail else ()), *(tail.names[1] for tail in tails)} - {gone}
        lookup, over = TailLookup(names[first:], "", 0.0, plan=plan, first=first, tails=ends.__getitem__), False
        while not over:
            asked = lookup.next(100)
            assert asked, "there is something to ask until the lookup is over"
            over = lookup.on_answer(asked, [int(name in stored) for name in asked])
        run = names.index(gone) if gone in names[first:] else len(names)
        assert first + lookup.found == run
        assert lookup.tail == (stored_tail if stored_tail in ends[run] else None)
        state = lookup.tail.names if lookup.tail else names[first:run][-1:]
        assert lookup.needed() == [*names[first:run:2], *state]
        longer = ends[run][: ends[run].index(lookup.tail)] if lookup.tail else ends[run]
        assert lookup.gone == [name for tail in longer for name in tail.names]


def test_a_store_that_fails_has_no_tail():
    plan = make_plan(*STATES)
    lookup = TailLookup([], "", 0.0, plan=plan, first=0, tails=lambda _: [Tail(1, [b"a", b"b"])])
    assert lookup.on_answer(lookup.next(3), [-900])
    assert (lookup.found, lookup.tail, lookup.failed) == (0, None, True)
