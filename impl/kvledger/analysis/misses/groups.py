"""Keeps the requests of different applications apart, by the prefix that they share."""

from array import array
from collections import defaultdict
from collections.abc import Iterable, Sequence

from kvledger.analysis.misses.causes import Part, Position
from kvledger.analysis.misses.places import JITTER_TOKENS
from kvledger.analysis.misses.tally import Tallies, Tally
from kvledger.scheduler.request_log.format import FINE_TOKENS

MOST_OPEN = 10_000
"""Each prompt may be unlike all others. From so many tallies on, the smaller half only counts in the totals."""


class Groups:
    """Fills `whole`, `groups` and `by_tenant` of the tallies. A group is named after its first request."""

    def __init__(self, requests: int, tallies: Tallies) -> None:
        self._tallies = tallies
        self._group_of = array("q", [0]) * (requests + 1)
        self._open: defaultdict[tuple[int, str | None], Tally] = defaultdict(Tally)

    def add(
        self, number: int, prefix_holder: int, tenant: str | None, prompt_tokens: int, parts: Sequence[Part]
    ) -> None:
        """A prompt that changes before its first id has no known prefix. It joins the request that had its text."""
        related = prefix_holder or max([part.earlier for part in parts], default=0)
        group = self._group_of[number] = self._group_of[related] or number
        self._open[group, tenant].add(number, prompt_tokens, parts)
        if len(self._open) > MOST_OPEN:
            for key in sorted(self._open, key=lambda key: self._open[key].prompt_tokens)[: MOST_OPEN // 2]:
                self._count(key[1], self._open.pop(key))

    def close(self) -> None:
        groups: defaultdict[int, Tally] = defaultdict(Tally)
        for (group, tenant), tally in self._open.items():
            self._count(tenant, tally)
            groups[group].include(tally)
        self._tallies.groups = _joined(groups.values())

    def _count(self, tenant: str | None, tally: Tally) -> None:
        tally.settle()
        self._tallies.whole.include(tally)
        if tenant is not None:
            self._tallies.by_tenant[tenant].include(tally)


def _joined(groups: Iterable[Tally]) -> list[Tally]:
    """A short prefix has no id, so only its length shows that two groups share it."""
    kept = []
    early = []
    for tally in groups:
        changes = tally.changes()
        if changes and changes[0][0].first < FINE_TOKENS:
            early.append((changes[0][0], tally))
        else:
            kept.append(tally)
    by_place: dict[Position, Tally] = {}
    for place, tally in sorted(early, key=lambda one: (not one[0].is_exact, -one[1].prompt_tokens)):
        if known := next((known for known in by_place if known.overlaps(place, JITTER_TOKENS)), None):
            by_place[known].include(tally)
        else:
            by_place[place] = tally
    return [*kept, *by_place.values()]
