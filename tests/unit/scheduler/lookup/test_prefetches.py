"""Which waiting hits the ranks are told to prefetch, in an engine that has two tiers and has left its first epoch."""

import itertools
from types import SimpleNamespace

import pytest

from kvledger.keys import Form
from kvledger.protocol import Prefetches, Use
from kvledger.scheduler.lookup import prefetches
from kvledger.scheduler.lookup.hit_state import HitState
from kvledger.scheduler.lookup.prefetches import WaitingHits
from kvledger.scheduler.lookup.questions import Lookup, Place
from tests.support.dict_tier import DictTier

NEAR, FAR = Place(tier=DictTier("near")), Place(tier=DictTier("far"))


def names(letters: str) -> tuple[bytes, ...]:
    return tuple(letter.encode() for letter in letters)


def answer(letters: str, epoch="later", **places: Place):
    """A finished lookup that has found a block for each letter. A block without a place lies in memory."""
    lookup = Lookup(names(letters + "?"), epoch, 0.0, found=len(letters), done=True)
    lookup.places = {letter.encode(): place for letter, place in places.items()}
    return SimpleNamespace(lookup=lookup, declined=False)


class Queue(WaitingHits):
    def __init__(self, budget=100, loading=""):
        super().__init__(names(loading).__contains__, budget)
        self._arrivals = itertools.count()
        self._known: dict[int, Use] = {}

    def add(self, letters: str, **places: Place) -> HitState:
        state = HitState(None, answer(letters, **places), order=(0, next(self._arrivals)))
        self.waits(state)
        return state

    def uses(self) -> list[Use]:
        """Ends a step. Returns what a rank then prefetches."""
        if (news := self.take(0.0)) is not None:
            known = self._known | dict(news.new)
            self._known = {number: known[number] for number in news.order}
        return list(self._known.values())

    def hits(self) -> list[str]:
        return [b"".join(use.names).decode() for use in self.uses()]


def test_each_hit_has_its_epoch_and_each_block_has_its_own_tier_and_form():
    queue = Queue()
    queue.add("xy")
    queue.add("abcde", b=FAR, c=Place(Form(1)), d=NEAR._replace(form=Form(2, 4)), e=FAR)
    forms = ((b"c", 1, 0), (b"d", 2, 4))
    assert queue.uses() == [
        Use("later", names("xy")),
        Use("later", names("abcde"), from_disk=names("bde"), forms=forms, tiers=("far", "near", "far")),
    ]


def test_only_the_blocks_that_nobody_loads_count_against_the_budget():
    queue = Queue(budget=3, loading="ac")
    queue.add("abcdef", **dict.fromkeys("abcdef", NEAR))
    assert queue.hits() == ["bde"]


def test_hits_in_memory_are_chosen_only_before_a_hit_from_a_tier():
    queue = Queue()
    for letter, places in (("a", {}), ("b", {"b": NEAR}), ("c", {}), ("d", {"d": FAR}), ("e", {})):
        queue.add(letter, **places)
    assert queue.hits() == ["a", "b", "c", "d"]


def test_a_short_hit_does_not_pass_a_hit_that_the_budget_has_no_room_for():
    queue = Queue(budget=4)
    first = queue.add("ab", a=NEAR)
    queue.add("cde", c=NEAR)
    queue.add("f", f=NEAR)
    assert queue.hits() == ["ab"]
    queue.has_left(first)
    assert queue.hits() == ["cde", "f"]


def test_a_hit_beyond_the_most_requests_gets_its_turn(monkeypatch):
    monkeypatch.setattr(prefetches, "MOST_REQUESTS", 2)
    queue = Queue()
    states = [queue.add(letter, **{letter: NEAR}) for letter in "abc"]
    assert queue.hits() == ["a", "b"]
    queue.has_left(states[1])
    assert queue.hits() == ["a", "c"]


@pytest.mark.parametrize("outcome", ["hit", "miss", "declined", "forgotten", "ended"])
def test_an_open_lookup_delays_no_later_hit_and_joins_only_as_a_hit(outcome):
    queue = Queue()
    slow = queue.add("a", a=NEAR)
    slow.lookup.lookup.done = False
    queue.add("b", b=FAR)
    assert queue.hits() == ["b"]
    slow.lookup = answer("" if outcome == "miss" else "a", a=NEAR)
    slow.lookup.declined = outcome == "declined"
    if outcome == "forgotten":
        slow.lookup = None
    elif outcome == "ended":
        queue.has_left(slow)
    assert queue.hits() == (["a", "b"] if outcome == "hit" else ["b"])


def test_a_request_that_waits_only_for_its_lookup_is_left_out_for_one_step():
    queue = Queue()
    queue.waits(queue.add("a", a=NEAR), only_for_lookup=True)
    queue.add("b", b=NEAR)
    assert [queue.hits(), queue.hits()] == [["b"], ["a", "b"]]


@pytest.mark.parametrize(("found", "hits"), [("ab", ["ab", "c"]), ("", ["c"])])
def test_a_second_lookup_replaces_the_first_and_other_hits_are_not_told_again(found, hits):
    queue = Queue()
    state, other = queue.add("a", a=NEAR), queue.add("c", c=NEAR)
    queue.uses()
    queue.waits(other)
    assert queue.take(0.0) is None
    state.lookup = answer(found, b=FAR)
    queue.waits(state)
    assert queue.hits() == hits


def test_a_reset_ends_all_prefetches_and_the_next_lookup_begins_one_in_the_new_epoch():
    queue = Queue()
    state = queue.add("a", a=NEAR)
    queue.uses()
    queue.clear()
    assert queue.have_news
    assert queue.take(0.0) == Prefetches(())
    assert not queue.have_news
    state.lookup = answer("a", "latest", a=FAR)
    queue.waits(state)
    assert queue.uses() == [Use("latest", names("a"), from_disk=names("a"), tiers=("far",))]
