"""Remembers for a moment what lookups have found, so that a burst asks only once for a prefix that its requests share."""

from collections.abc import Sequence

from kvledger.runtime.times import SHARED_ANSWER_S
from kvledger.scheduler.lookup.other_writers import KeyQuery
from kvledger.scheduler.lookup.questions import Lookup


class RecentAnswers:
    """Only the lookups' thread uses this. A miss is never remembered, because the block may arrive at any time.

    `now` is real time.
    """

    def __init__(self) -> None:
        self._places = Lookup((), "", 0.0)
        """Has the epoch of the answers, the time of the first answer, and where each block lies."""
        self._found: set[bytes] = set()
        self._leased: set[bytes] = set()

    def forget(self) -> None:
        self._found, self._leased = set(), set()

    def _covers(self, lookup: Lookup, now: float) -> bool:
        is_young = now < self._places.asked_at + SHARED_ANSWER_S
        return bool(self._found) and is_young and lookup.epoch == self._places.epoch

    def note(self, answer: KeyQuery, now: float) -> None:
        """Call this before the lookup gets the answer. A scan sees only one shard of other forms, so it proves nothing."""
        lookup = answer.lookup
        if lookup.scanning:
            return
        if not self._covers(lookup, now):
            self.forget()
            self._places = Lookup((), lookup.epoch, now)
        names = [name for name in answer.names[: answer.leading] if name not in self._found]
        self._found.update(names)
        self._places.take_places(lookup, names)

    def answer(self, lookup: Lookup, most: int, now: float) -> bool:
        """Answer the lookup's next questions as long as all their blocks were found. True if the lookup has its result."""
        if lookup.keeps or lookup.left_out or not self._covers(lookup, now):
            return False
        while (names := lookup.next(most)) and self._found.issuperset(names):
            lookup.take_places(self._places, names)
            lookup.begun = True
            if lookup.on_answer(names, [1] * len(names)):
                return True
        return False

    def without_lease(self, lookup: Lookup, now: float) -> Sequence[bytes]:
        """The blocks of the hit that need a lease. From now on they count as leased."""
        names = lookup.in_store(lookup.needed())
        if self._covers(lookup, now):
            names = [name for name in names if name not in self._leased]
            self._leased.update(names)
        return names
