"""The superseder beside a folder that hangs or fails. test_conversations.py says which states it finds."""

import contextlib
from unittest import mock

import pytest

from harness.faults import Gate
from kvledger.errors import StoreError
from kvledger.runtime.faults import Faults
from kvledger.scheduler.conversations import superseder as module
from tests.support.dict_tier import DictTier
from tests.support.limits import HANG_S
from tests.unit.scheduler.conversations.chats import KEYS, PLAN, DictFolder, name, state_key, superseding, turn


def chat(superseder, text):
    """A turn for each letter."""
    for end in range(1, len(text) + 1):
        superseder.add(turn(text[:end], end - 1), [end], "")


def hang(superseder, folder, error=None):
    """The superseder hangs in one call to the folder until the gate opens."""
    gate, touch = Gate(), folder.touch

    def touch_late(key):
        folder.touch = touch
        gate.pass_through()
        if error:
            raise error
        return touch(key)

    folder.touch = touch_late
    superseder.hit(turn(b"-", 1), "")
    assert gate.reached.wait(HANG_S)
    return gate


def test_behind_a_folder_that_hangs_only_the_latest_turns_wait(monkeypatch):
    monkeypatch.setattr(module, "MOST_TURNS", 3)
    with superseding(folder := DictFolder()) as superseder:
        gate = hang(superseder, folder)
        chat(superseder, b"abcdef")
        assert not superseder.wait_idle(0.0)
        gate.open()
        assert superseder.wait_idle(HANG_S)
    assert folder.superseded == {state_key(b"abc"), state_key(b"abcd")}


@pytest.mark.parametrize(
    ("error", "fault"),
    [
        (OSError(), "old states stay"),
        (StoreError("exists", None, "away"), "old states stay"),
        (KeyError(), "bug in the search for superseded states"),
    ],
)
def test_a_failure_costs_only_its_own_turn(error, fault):
    with superseding(folder := DictFolder(), faults := Faults("test")) as superseder:
        gate = hang(superseder, folder, error)
        chat(superseder, b"abc")
        gate.open()
        assert superseder.wait_idle(HANG_S)
    assert (folder.superseded, faults.counts()) == ({state_key(b"a")}, {fault: 1})


def test_a_close_waits_for_no_folder_and_nothing_is_done_or_counted_afterwards():
    with superseding(folder := DictFolder(), faults := Faults("test")) as superseder:
        gate = hang(superseder, folder, OSError())
        chat(superseder, b"abc")
        superseder.close()
        gate.open()
    assert (folder.notes, faults.counts()) == (set(), {})


@pytest.mark.parametrize(("length", "is_found"), [(20, True), (21, False)])
def test_the_previous_turn_is_searched_only_so_far(monkeypatch, length, is_found):
    monkeypatch.setattr(module, "FARTHEST", 20)
    with superseding(folder := DictFolder()) as superseder:
        for resumed, end in ((1, 1 + length), (1 + length, 30)):
            superseder.add(turn(b"a" * end, resumed), [end], "")
        assert superseder.wait_idle(HANG_S)
    assert folder.superseded == ({state_key(b"a")} if is_found else set())


@pytest.mark.parametrize("has_memory", [True, False])
def test_without_a_folder_turns_wait_only_if_there_is_a_memory(has_memory):
    with superseding(None) as superseder, mock.patch.object(superseder, "_turns") as queue:
        if has_memory:
            superseder.use_memory(mock.Mock(), lambda: None)
        chat(superseder, b"a")
        superseder.wait_idle(7.0)
    assert (queue.put.called, queue.wait.call_args) == (has_memory, mock.call(7.0))


@pytest.mark.parametrize("emptied", [0, 1])
def test_in_a_later_epoch_the_notes_of_one_tier_supersede_each_old_state_in_both_tiers(emptied):
    tiers = [DictTier("near"), DictTier("far")]
    with contextlib.closing(module.Superseder(PLAN, KEYS, tiers, mock.Mock(), Faults("test"))) as superseder:
        superseder.add(turn(b"abc", 1), [2, 3], "later")
        assert superseder.wait_idle(HANG_S)
        tiers[emptied].objects.clear()
        superseder.add(turn(b"abcd", 3), [4], "another")
        superseder.add(turn(b"abcd", 3), [4], "later")
        assert superseder.wait_idle(HANG_S)
    old_states = KEYS.object_keys(shard=0, names=[name(b"a"), name(b"ab")], epoch="later")
    assert [tier.demoted for tier in tiers] == [old_states] * 2
