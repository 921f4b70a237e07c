"""The two ages that Mooncake does not tell. test_removals.py follows a real master."""

from unittest import mock

import pytest

from kvledger.errors import StoreError
from kvledger.mooncake.master_metrics import Space
from kvledger.scheduler.conversations import last_uses
from kvledger.scheduler.conversations.eviction_age import EvictionAge
from kvledger.scheduler.conversations.last_uses import LastUses
from tests.unit.scheduler.conversations.chats import KEYS


def measured(*, are_there=True):
    """The notes, and a function that measures after so many written bytes."""
    notes = mock.Mock(**{"exist.return_value": [are_there]})
    age = EvictionAge(notes, KEYS)
    return notes, lambda written, capacity=1600: age.measure(Space({}, {"memory": capacity}, 0, written))


def test_the_estimate_never_exceeds_the_memory():
    _, measure = measured()
    assert [measure(0), measure(5000), measure(5001, capacity=800)] == [1600, 1600, 800]


@pytest.mark.parametrize(("written", "estimate"), [(1599, 1600), (1600, 1600 / 1.1), (5000, 1600)])
def test_a_note_that_is_gone_when_it_is_due_lowers_the_estimate_and_never_raises_it(written, estimate):
    _, measure = measured(are_there=False)
    measure(0)
    assert measure(written) == pytest.approx(estimate)


def test_a_lowered_estimate_holds_until_a_note_outlives_it():
    notes, measure = measured(are_there=False)
    measure(0, capacity=1100)
    assert [measure(1100, capacity=1100), measure(1101)] == pytest.approx([1000, 1000])
    notes.exist.return_value = [True]
    assert measure(1100 + 1050) == pytest.approx(1050 * 1.1)


def test_a_new_note_follows_each_16th_of_the_estimate_and_the_oldest_note_is_asked_for_once():
    notes, measure = measured()
    for written in (0, 0, 100, 101, 150, 202, 1701, 1701):
        measure(written)
    keys = [call.args[0] for call in notes.write.call_args_list]
    assert (len(set(keys)), notes.exist.call_args_list) == (4, [mock.call([key]) for key in keys[:2]])


def test_the_notes_of_a_master_that_has_restarted_say_nothing():
    notes, measure = measured(are_there=False)
    assert [measure(written) for written in (0, 500, 499, 1600)] == [1600] * 4
    assert not notes.exist.called


def test_a_note_that_could_not_be_written_is_never_asked_for():
    notes, measure = measured(are_there=False)
    notes.write.side_effect = [StoreError("exists", None, "away"), None]
    with pytest.raises(StoreError):
        measure(0)
    assert measure(1600) == 1600


def test_only_the_latest_states_are_remembered_and_each_for_one_turn(monkeypatch):
    monkeypatch.setattr(last_uses, "MOST_STATES", 3)
    uses = LastUses()
    for now, state in enumerate([b"a", b"b", b"c"]):
        uses.next_turn(None, state, now)
    turns = [(b"b", b"d", 11), (b"b", b"e", 50), (b"a", b"f", 60)]
    assert [uses.next_turn(*turn) for turn in turns] == [1, 40, 50]


def test_the_usual_pause_is_the_median_of_the_latest_15():
    uses, now = LastUses(), 0
    for number, pause in enumerate([1] * 30 + [9] * 7 + [5]):
        now += pause
        uses.next_turn(bytes([number]), bytes([number + 1]), now)
    assert uses.next_turn(None, b"other", 1000) == 995
