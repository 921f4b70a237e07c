"""Finds the times at which the store has not answered, or has lost its contents.

A full store evicts the prompts that were unused for longest. A restart takes all prompts at one moment, however recent.
"""

from array import array
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from kvledger.analysis.misses.causes import NO_ANSWER, Cause, Incident, Incidents, Part
from kvledger.analysis.misses.distances import Distances
from kvledger.analysis.misses.matches import LoggedRequest, Prefix
from kvledger.analysis.misses.seen import Numbers
from kvledger.scheduler.request_log.format import Facts

SURELY_FITS = 0.7
"""Of the store's size. A master evicts from about 0.85 on."""
STATES_PER_REQUEST = 3
"""A generous count: the prompt's end, the answer's end, and a fork."""
LEAST_MISSES = 3
MISSES_PER_SURVIVOR = 3
"""If only one storage node fails, a few prompts survive."""
AT_ONCE = 0.75
"""A loss explains at least this share of the early misses around it."""
MOST_INCIDENTS = 10
OUTAGE_GAP_MS = 60_000


class IncidentFinder:
    """Takes the requests in their order. A *span* reaches from a prefix's last use to the request that needs it again."""

    def __init__(self, requests: int, facts: Iterable[Facts]) -> None:
        self._room, self._state_tokens = _sizes(list(facts))
        self._distances = Distances(requests)
        self._admitted_ms = array("d", [0]) * (requests + 1)
        self._last_answered = array("q", [0]) * (requests + 1)
        self._answered = 0
        self._misses = array("q")
        """Four numbers for each: the span's first and last request, the distance, and the missed tokens."""
        self._hits = array("q")
        """Three numbers for each: the span's first and last request, and the distance."""
        self._outages: list[Incident] = []

    def add(self, one: LoggedRequest, prefix: Prefix, parts: Sequence[Part]) -> None:
        number, request, prefill = one
        self._admitted_ms[number] = request.at_ms + prefill.admitted_ms
        if prefill.reason != NO_ANSWER or not self._answered:
            self._answered = number
        self._last_answered[number] = self._answered
        tokens = max(request.tokens, prefill.saved) + STATES_PER_REQUEST * self._state_tokens
        distance = self._distances.add(number, tokens, prefix.holder, prefix.of_holder)
        if prefix.holder and prefill.stored >= prefix.of_holder:
            self._hits.extend((prefix.holder, number, distance))
        for part in parts:
            if part.detail == NO_ANSWER:
                self._add_unanswered(request.at_ms, part.tokens)
            elif part.cause is Cause.EVICTED and not part.detail and prefill.reason != "no_state":  # states go early
                self._misses.extend((self._last_answered[prefix.holder], number, distance, part.tokens))

    def _add_unanswered(self, at_ms: float, tokens: int) -> None:
        if self._outages and at_ms - self._outages[-1].end_ms < OUTAGE_GAP_MS:
            last = self._outages.pop()
            self._outages.append(Incident(last.begin_ms, at_ms, last.tokens + tokens))
        else:
            self._outages.append(Incident(at_ms, at_ms, tokens))

    def found(self) -> Incidents:
        misses = np.array(self._misses, np.int64).reshape(-1, 4)
        hits = np.array(self._hits, np.int64).reshape(-1, 3)
        # Without sizes, the hits show how much the store holds at least.
        early = misses[misses[:, 2] <= (self._room or hits[:, 2].max(initial=0))]
        return Incidents(
            losses=_largest(self._losses(early, hits)),
            outages=_largest(self._outages),
            knows_size=bool(self._room),
            early_tokens=int(early[:, 3].sum()),
        )

    def _losses(self, early: Numbers, hits: Numbers) -> Iterator[Incident]:
        first, last, _, tokens = early.T
        survivors = self._spans_after_each_request(hits)
        is_left = np.ones(len(early), bool)
        for _ in range(MOST_INCIDENTS):
            excess = self._spans_after_each_request(early[is_left]) - MISSES_PER_SURVIVOR * survivors
            moment = excess.argmax()
            if excess[moment] < LEAST_MISSES:
                return
            is_lost = is_left & (first <= moment) & (moment < last)
            is_around = (first <= last[is_lost].max()) & (last >= first[is_lost].min())
            if (lost := int(tokens[is_lost].sum())) >= AT_ONCE * tokens[is_around].sum():
                begin_ms, end_ms = sorted(self._admitted_ms[end] for end in (first[is_lost].max(), last[is_lost].min()))
                yield Incident(begin_ms, end_ms, lost)
            is_left &= ~is_lost

    def _spans_after_each_request(self, spans: Numbers) -> Numbers:
        begun, ended = (np.bincount(spans[:, column], minlength=len(self._admitted_ms)) for column in (0, 1))
        return np.cumsum(begun - ended)


def _sizes(facts: Sequence[Facts]) -> tuple[float, int]:
    """In tokens: what surely fits into the store, and a state. Where engines differ, this assumes the least room."""
    token_bytes = max([one.token_bytes for one in facts], default=0)
    sizes = [size for one in facts if (size := one.memory_bytes or one.disk_bytes)]
    if token_bytes < 1 or not sizes:
        return 0, 0
    state_tokens = min(max(one.state_bytes for one in facts) / token_bytes, 1 << 32)
    return SURELY_FITS * min(sizes) / token_bytes, round(state_tokens)


def _largest(incidents: Iterable[Incident]) -> list[Incident]:
    return sorted(incidents, key=lambda one: -one.tokens)[:MOST_INCIDENTS]
