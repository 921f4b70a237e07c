"""Chooses the engine of each request."""

import random
from collections import Counter
from collections.abc import Iterator, Sequence
from enum import StrEnum

from kvledger.analysis.sizing.traffic import Traffic

COMMON_FROM_BRANCHES = 2
"""A prefix is common, like a system prompt, if so many later prompts branch off at its end. One branch may be a retry."""


class Routing(StrEnum):
    RECORDED = "recorded"
    """A request stays on the engine that the trace names. Other requests go at random."""
    RANDOM = "random"
    SESSION = "session"


def route(traffic: Traffic, routing: Routing, engines: Sequence[str]) -> list[str]:
    chance = random.Random(0)
    if routing is Routing.SESSION:
        return _by_session(traffic, _evenly(engines, chance))
    if routing is Routing.RANDOM:
        return [chance.choice(engines) for _ in range(traffic.count)]
    return [recorded or chance.choice(engines) for recorded in traffic.engines]


def _evenly(engines: Sequence[str], chance: random.Random) -> Iterator[str]:
    """Each round has another order, because a fixed order could fall into step with the trace."""
    while True:
        yield from chance.sample(engines, len(engines))


def _by_session(traffic: Traffic, engines: Iterator[str]) -> list[str]:
    of_named = {session: next(engines) for session in dict.fromkeys(traffic.sessions) if session}
    chosen: list[str] = []
    for session, earlier in zip(traffic.sessions, _earlier_turns(traffic), strict=True):
        if session:
            chosen.append(of_named[session])
        elif earlier is None:
            chosen.append(next(engines))
        else:
            chosen.append(chosen[earlier])
    return chosen


def _earlier_turns(traffic: Traffic) -> list[int | None]:
    """For each request, the request that it continues. The candidate is the last user of its longest known prefix."""
    overlaps = traffic.overlaps
    turns: list[int | None] = [None] * traffic.count
    branches: dict[int, int] = {}  # the place where a request leaves its candidate's prompt
    for number in range(traffic.count):
        last_run = overlaps.first_run[number + 1] - 1
        if last_run < overlaps.first_run[number]:
            continue
        earlier = overlaps.holder[last_run]
        place = overlaps.run_end[last_run]
        shared = overlaps.position[place]
        earlier_blocks = overlaps.position[overlaps.prompt_place[earlier]]
        if 2 * shared >= earlier_blocks:
            turns[number] = earlier
        if shared < earlier_blocks or traffic.tokens[number] <= traffic.tokens[earlier]:
            branches[number] = place
    counts = Counter(branches.values())
    for number, place in branches.items():
        if counts[place] >= COMMON_FROM_BRANCHES:
            turns[number] = None
    return turns
