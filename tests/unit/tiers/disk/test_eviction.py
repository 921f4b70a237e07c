"""Which files a full folder deletes, and how many calls that takes."""

import os
import random
import time

import pytest

from kvledger.runtime import place
from kvledger.tiers.disk import candidates
from kvledger.tiers.disk.tier import DiskTier, Stored
from kvledger.tiers.disk.usage import OWN_BYTES, cost

PROMPT = 40


def keys(prompt, group=0, count=PROMPT):
    chance = random.Random(prompt)
    return [f"kvl2@ns@r0@g{group}@{chance.getrandbits(64):016x}" for _ in range(count)]


def write(folder, new):
    folder.write_all([Stored(key, memoryview(b""), 0) for key in new])
    now_ns = time.time_ns()
    for position, key in enumerate(new):
        folder.touch(key, now_ns - position)


def full_folder(root, prompts):
    (folder := DiskTier(root, OWN_BYTES + prompts * PROMPT * cost(0))).open()
    for prompt in range(prompts):
        write(folder, keys(prompt))
    return folder


@pytest.mark.parametrize("writer", ["the same", "another", "a new one"])
def test_a_superseded_state_outlives_old_files_and_goes_before_young_files(tmp_path, writer):
    """The folder holds 32 prompts, so the state's turn comes after four."""
    folder, other = full_folder(tmp_path, 32), DiskTier(tmp_path)
    state, used_again = keys(0, group=1, count=2)
    write(other, [state, used_again])
    assert [folder.supersede(key) for key in (state, used_again, state)] == [True, True, False]
    other.touch(used_again)
    writing = {"the same": folder, "another": other, "a new one": DiskTier(tmp_path)}[writer]
    stays = []
    for prompt in range(32, 38):
        write(writing, keys(prompt))
        folder.demote([])
        stays.append(folder.has(state))
    assert (stays[:2], stays[-1]) == ([True, True], False)
    assert (any(map(folder.has, keys(0))), all(map(folder.has, [*keys(10), used_again]))) == (False, True)


def test_a_state_that_release_0_5_has_superseded_goes_first(tmp_path):
    folder = full_folder(tmp_path, 8)
    os.utime(folder.path(keys(7)[0]), (946_684_800, 946_684_800))
    write(DiskTier(tmp_path), keys(8))
    assert [folder.has(key) for key in keys(7)[:2]] == [False, True]


def test_a_folder_with_only_superseded_states_takes_new_files(tmp_path):
    folder = full_folder(tmp_path, 4)
    for entry in folder.entries():
        folder.supersede(entry.key)
    write(DiskTier(tmp_path), keys(4))
    assert all(map(folder.has, keys(4)))
    assert len(list(folder.entries())) <= 4 * PROMPT


def test_a_candidate_that_is_used_stays_and_a_prompt_loses_its_end_first(tmp_path):
    folder = full_folder(tmp_path, 8)
    write(folder, keys(8))
    used = keys(2)
    assert all(map(DiskTier(tmp_path).touch, used))
    write(folder, keys(9, count=PROMPT * 3 // 2))
    has = [folder.has(key) for key in keys(3)]
    assert (all(map(folder.has, used)), has[0], has[-1], has) == (True, True, False, sorted(has, reverse=True))


@pytest.mark.parametrize(
    ("is_far", "writers", "pool"),
    [(True, 1, 1 << 16), (False, 8, 1 << 16), (False, 1, 100)],
    ids=["far", "8 writers", "full pool"],
)
def test_a_busy_folder_holds_whole_prompts_and_needs_few_calls(tmp_path, monkeypatch, is_far, writers, pool):
    room = 120
    monkeypatch.setattr(candidates, "MOST_CANDIDATES", pool)
    first = full_folder(tmp_path, room)
    monkeypatch.setattr(place, "is_networked", lambda _: is_far)
    folders, calls, whole, lstat = [DiskTier(tmp_path) for _ in range(writers)], [], [], os.lstat
    monkeypatch.setattr(os, "lstat", lambda path, **named: (calls.append(path), lstat(path, **named))[1])
    for prompt in range(room, 2 * room):
        folder = folders[prompt % writers]
        write(folder, keys(prompt) + keys(prompt, group=1, count=4))
        for key in keys(prompt - 2, group=1, count=4):
            folder.supersede(key)
        folder.demote([])
        if prompt % 10 == 9:
            whole.append(sum(all(map(first.has, keys(one))) for one in range(prompt + 1)) / room)
    assert sum(whole) / len(whole) >= 0.85
    assert len(calls) <= 25 * room * PROMPT


def move_dates(folder, moved, seconds):
    for key in moved:
        folder.touch(key, os.stat(folder.path(key)).st_mtime_ns + seconds * 10**9)


@pytest.mark.parametrize("room", [16, 64], ids=["seen whole", "seen in samples"])
def test_after_the_clock_was_set_back_new_prompts_replace_the_oldest_prompts(tmp_path, room):
    folder = full_folder(tmp_path, room)
    for prompt in range(room):
        move_dates(folder, keys(prompt), 86_400 + 60 * prompt)
    new = range(room, room + room * 3 // 4)
    for prompt in new:
        write(folder, keys(prompt))
    assert all(folder.has(key) for prompt in (room - 1, *new) for key in keys(prompt))
    assert not any(folder.has_each(keys(0)))


def test_the_new_files_of_a_host_whose_clock_is_a_little_ahead_outlive_old_files(tmp_path):
    folder = full_folder(tmp_path, 4)
    for prompt, seconds in enumerate((-7200, -3600, 600)):
        move_dates(folder, keys(prompt), seconds)
    write(folder, keys(4))
    assert (any(folder.has_each(keys(0))), all(folder.has_each(keys(2)))) == (False, True)


def test_an_eviction_from_before_a_step_back_makes_no_young_state_due(tmp_path, monkeypatch):
    folder = full_folder(tmp_path, 4)
    write(folder, keys(4))
    monkeypatch.setattr(time, "time_ns", lambda real=time.time_ns: real() - 3600 * 10**9)
    state = keys(4)[0]
    folder.touch(state)
    assert folder.demote([state]) == 1
    assert folder.has(state)


@pytest.mark.parametrize("writes_too", [True, False], ids=["a rank", "the scheduler"])
def test_the_night_before_a_restart_ages_no_file(tmp_path, writes_too):
    """The folder holds 32 prompts, so the state's turn comes after four, as it does without a restart."""
    before = full_folder(tmp_path, 32)
    for prompt in range(32):
        move_dates(before, keys(prompt), -12 * 3600)
    rank = DiskTier(tmp_path)
    superseding = rank if writes_too else DiskTier(tmp_path)

    def serve(prompts):
        for prompt in prompts:
            write(rank, keys(prompt))
            superseding.demote([])

    serve(range(32, 56))
    (state,) = keys(0, group=1, count=1)
    write(rank, [state])
    assert superseding.demote([state]) == 1
    serve(range(56, 59))
    assert rank.has(state)
    serve(range(59, 61))
    assert not rank.has(state)
