"""Asks the tiers below the store's memory for the blocks that the memory lacks.

If a tier fails, its blocks count as misses, and the hits from other tiers go on.
"""

from collections.abc import Callable, Generator, Sequence
from functools import partial
from itertools import cycle, islice, takewhile

from kvledger.keys import KeySpace
from kvledger.scheduler.lookup.other_writers import KeyQuery
from kvledger.tiers.interface import Tier
from kvledger.watched_tier import WatchedTier

Search = Generator[list[str], list[bool], Sequence[int]]
"""Yields keys, and is told which the tier has. Returns the numbers of the query's blocks that the tier completes."""
SAMPLED_FROM = 64
"""From so many blocks on, a distant tier is asked for only one shard of each block, if it has all of those shards."""


def ask_tiers(
    tiers: Sequence[WatchedTier], space: KeySpace, queries: Sequence[KeyQuery], worked: Callable[[], None]
) -> None:
    """Add what the tiers have to each query's answer.

    The tiers take turns until none can fill the first gap, because a prompt's blocks may alternate between tiers.
    """
    unasked = len(tiers)
    for watched in cycle(tiers):
        gaps = [one for one in queries if one.leading < len(one.names) and watched.tier not in one.lookup.left_out]
        found: dict[KeyQuery, Sequence[int]] = {}
        if gaps:
            watched.search(partial(_find, watched, space, gaps, found), worked)
        in_time = found.copy()  # a late thread goes on adding
        for query, blocks in in_time.items():
            query.add(watched.tier, blocks)
        unasked = (len(tiers) if any(in_time.values()) else unasked) - 1
        if not unasked:
            return


def _find(
    watched: WatchedTier, space: KeySpace, gaps: Sequence[KeyQuery], found: dict[KeyQuery, Sequence[int]]
) -> None:
    """Search one tier for all these queries. The searches advance together, so they share the round trips."""
    searches = {query: _search(watched.tier, space, query) for query in gaps}
    asked = {query: next(search) for query, search in searches.items()}
    while asked:
        answers = watched.has([key for keys in asked.values() for key in keys])
        for query, keys in list(asked.items()):
            try:
                asked[query] = searches[query].send(list(islice(answers, len(keys))))
            except StopIteration as end:
                found[query] = end.value
                del asked[query]


def _search(tier: Tier, space: KeySpace, query: KeyQuery) -> Search:
    """Find the blocks that the tier adds to one query. A hit ends at its first missing block, so a miss costs one question."""
    keys = query.keys(space)
    count = len(query.names)
    scans = query.lookup.scanning
    blocks = [index for index, found in enumerate(query.found) if found != 1]
    lacking = {i: [keys[n * count + i] for n, shard in enumerate(query.in_memory) if shard[i] != 1] for i in blocks}
    # The shards take turns, so the sample also shows a rank that has written nothing.
    sample = {index: lacking[index].pop(index % len(lacking[index])) for index in blocks}

    def passing(candidates: Sequence[int], is_there: Callable[[int], bool]) -> list[int]:
        return list(filter(is_there, candidates) if scans else takewhile(is_there, candidates))

    first = yield [sample[blocks[0]]]
    if not (first[0] or scans):
        return ()
    rest = yield [sample[index] for index in blocks[1:]]
    sampled = passing(blocks, dict(zip(blocks, first + rest, strict=True)).__getitem__)
    # A load checks each object, so a gap that the sample overlooks costs only a computation.
    is_enough = not scans and len(sampled) == len(blocks) >= SAMPLED_FROM and tier.is_far()
    others = [key for index in (sampled[-1:] if is_enough else sampled) for key in lacking[index]]
    answers = yield others
    missing = {key for key, is_there in zip(others, answers, strict=True) if not is_there}
    if is_enough and missing:
        others = [key for index in sampled[:-1] for key in lacking[index]]
        answers = yield others
        missing |= {key for key, is_there in zip(others, answers, strict=True) if not is_there}
    return passing(sampled, lambda index: missing.isdisjoint(lacking[index]))
