"""Which candidates a full folder takes. A file is known by the time of its last use, and the folder takes a byte in each unit."""

import math
import os
from unittest import mock

import pytest

from kvledger.tiers.disk import candidates as module
from kvledger.tiers.disk.candidates import Candidate, Candidates
from kvledger.tiers.disk.usage import cost

NOW = 1000


def files(times, *, superseded=False):
    return [Candidate(at, str(at), 0, 1, superseded) for at in times]


def sampled(plain, superseded=(), *, whole=True, begins_at=0, used_bytes=0):
    made = Candidates()
    for at in (begins_at, NOW):
        made.note_writes(at, at, used_bytes)
    made.add_sample(files(plain) + files(superseded, superseded=True), is_whole_tier=whole)
    return made


def take(made, wanted=math.inf, *, has_new_sample=False):
    return [file.used_ns for file in made.take(wanted, has_new_sample=has_new_sample)]


@pytest.mark.parametrize(("count", "whole", "due"), [(21, True, 11), (21, False, 3), (1, False, 1), (0, False, 0)])
def test_the_oldest_tenth_of_a_sample_is_due_and_the_older_half_of_a_whole_folder(count, whole, due):
    assert take(sampled(range(count, 0, -1), whole=whole)) == list(range(1, due + 1))


def test_the_older_half_of_a_sample_waits_for_a_later_sample_and_no_file_is_taken_twice():
    made = sampled(range(1, 21), whole=False)
    made.add_sample(files([3, 50]), is_whole_tier=False)
    made.add_sample([], is_whole_tier=False)
    assert take(made) == [1, 2, 3]
    made.add_sample(files([40]), is_whole_tier=False)
    assert take(made) == [*range(4, 11), 40]


def test_a_taken_file_that_was_not_deleted_can_be_taken_again():
    made = sampled([1])
    assert (take(made), made.oldest_ns()) == ([1], 0)
    made.add_sample(files([1]), is_whole_tier=True)
    assert take(made) == [1]


@pytest.mark.parametrize(
    ("wanted", "count"), [(-1, 0), (0, 0), (1, 1), (cost(1), 1), (cost(1) + 1, 2), (3 * cost(1), 3)]
)
def test_no_more_files_are_taken_than_make_the_wanted_room(wanted, count):
    assert take(sampled(range(1, 9), [11, 12]), wanted) == [11, 12, 1][:count]


def test_a_superseded_file_goes_first_from_an_eighth_of_the_oldest_age():
    assert take(sampled([NOW - 800], [NOW - 100, NOW - 99])) == [NOW - 100, NOW - 800]


def test_without_another_file_superseded_files_go_only_after_a_new_sample():
    made = sampled([], [NOW])
    assert (take(made), take(made, has_new_sample=True)) == ([], [NOW])


@pytest.mark.parametrize(("used_bytes", "taken"), [(700, [900]), (701, [])])
def test_what_the_folder_had_at_the_start_counts_once_as_written_since_its_oldest_file(used_bytes, taken):
    made = sampled([500], [900], begins_at=900, used_bytes=used_bytes)
    made.add_sample(files([300]), is_whole_tier=False)
    assert [file.used_ns for file in made.take_superseded(1, 400)] == taken


def test_a_full_pool_takes_only_due_files_and_no_further_superseded_file(monkeypatch):
    monkeypatch.setattr(module, "MOST_CANDIDATES", 2)
    made = sampled([1, 2, 3, 4], [5, 6])
    made.add_sample(files(range(10, 20)) + files([7], superseded=True), is_whole_tier=False)
    made.add_sample(files([99]), is_whole_tier=False)
    assert take(made) == [5, 6, 1, 2, 10, 99]


@pytest.mark.parametrize("error", [FileNotFoundError, PermissionError])
def test_a_file_that_is_gone_or_forbidden_is_no_candidate(error):
    with mock.patch.object(os, "lstat", side_effect=error):
        assert Candidate.at("file", 0) is None


@pytest.mark.parametrize(
    ("read_at", "is_superseded"), [(946_684_800, True), (946_684_799, False), (946_684_801, False)]
)
def test_only_the_first_second_of_2000_marks_a_file_and_a_link_is_not_followed(tmp_path, read_at, is_superseded):
    (link := tmp_path / "link").symlink_to("absent")
    os.utime(link, (read_at, 5), follow_symlinks=False)
    assert Candidate.at(str(link), 3) == (5 * 10**9, str(link), 3, len("absent"), is_superseded, 0)


@pytest.mark.parametrize(("used_bytes", "knows"), [(1, [False, True]), (0, [True, True])])
def test_the_age_of_a_file_from_before_the_start_needs_one_sample(used_bytes, knows):
    made = Candidates()
    made.note_writes(900, 900, used_bytes)
    assert [made.knows_age(at) for at in (899, 900)] == knows
    made.add_sample([], is_whole_tier=False)
    assert made.knows_age(899)


def test_only_the_usage_at_the_start_stands_for_unseen_writes():
    made = sampled([500], [900], begins_at=900)
    made.note_writes(NOW, NOW, 10**6)
    made.add_sample(files([500]), is_whole_tier=True)
    assert take(made, 1) == [900]


def test_after_a_step_back_of_the_clock_the_usage_stands_for_unseen_writes_again():
    made = sampled([500], [900])
    made.note_writes(900, NOW, 10**6)
    made.note_writes(NOW, NOW + 100, 10**6)
    made.add_sample(files([500]), is_whole_tier=True)
    assert take(made, 1) == [500]
