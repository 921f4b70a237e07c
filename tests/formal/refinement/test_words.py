"""Each difference between the connector and the model has a sentence, in which ranks and block indices count from 1."""

import dataclasses

import pytest

from conformance.refinement import words
from conformance.refinement.state import View
from conformance.refinement.world import NO_STORE

NONE = frozenset[int]()
STORE = ("store", (1, 2), (b"a", b"b"), (0, 1), True)
MODEL = View(
    references=(2, 2, 0),
    next_job=2,
    open_jobs_and_who_reported={1: NONE},
    who_copied={1: NONE},
    jobs={1: STORE},
    pins={1: frozenset({1, 2})},
    known_stored=frozenset("c"),
    mute=False,
    trackers={"1": (2, NONE, {}, "none")},
    requests_whose_hit_failed=frozenset(),
    jobs_of_steps=[frozenset({1})],
    found_by_a_lookup={(0, "a"): None, (1, "a"): ("a", 0)},
    held_by_ranks=[NONE, NONE],
    jobs_of_ranks=[{1: "queued"}, {}],
    unread_reports=[{}, {1: ()}],
    untold_copies=[NONE, NONE],
)
TOLD = [
    ("references", (2, 1, 1), "counts 1 reference to block 2, but the model counts 2 references"),
    ("next_job", 3, "has emitted 2 jobs, but the model has emitted 1 job"),
    ("open_jobs_and_who_reported", {}, "does not have job 1 open, but the model does"),
    ("open_jobs_and_who_reported", {1: NONE, 2: NONE}, "has job 2 open, but the model does not"),
    ("open_jobs_and_who_reported", {1: frozenset({1})},
     "counts rank 2 as having reported job 1, but the model counts no rank"),
    ("who_copied", {1: frozenset({0, 1})}, "counts ranks 1 and 2 as having copied job 1, but the model counts no rank"),
    ("jobs", {1: ("load", *STORE[1:])}, "takes job 1 for a load, but the model takes job 1 for a store"),
    ("jobs", {1: ("store", (2, 1), *STORE[2:])},
     "puts blocks 2 and 1 into job 1, but the model puts blocks 1 and 2"),
    ("jobs", {1: (*STORE[:2], (b"a", b"c"), *STORE[3:])},
     "names hashes a and c in job 1, but the model names hashes a and b"),
    ("jobs", {1: (*STORE[:3], (1, 2), True)},
     "stores indices 2 and 3 of the request with job 1, but the model stores indices 1 and 2"),
    ("jobs", {1: (*STORE[:4], False)},
     "ascribes job 1 to an old generation, but the model ascribes job 1 to its request's current generation"),
    ("pins", {1: frozenset({1, 2, 3})}, "pins blocks 1, 2 and 3 for job 1, but the model pins blocks 1 and 2"),
    ("known_stored", frozenset("ac"), "counts hash a as stored, but the model does not"),
    ("mute", True, "counts the engine as mute, but the model counts the engine as free to store"),
    ("trackers", {}, "does not track request 1, but the model does"),
    ("trackers", {"1": (1, NONE, {}, "none")},
     "has 1 block of request 1 behind the frontier, but the model has 2 blocks"),
    ("trackers", {"1": (2, frozenset({0}), {}, "none")},
     "has index 1 of request 1 left to retry, but the model has no index"),
    ("trackers", {"1": (2, NONE, {1: 2}, "none")},
     "counts 2 failed stores of index 2 for request 1, but the model counts no failed store"),
    ("trackers", {"1": (2, NONE, {}, "pending")},
     "has a pending load for request 1, but the model has no unsettled load"),
    ("requests_whose_hit_failed", frozenset("1"), "counts the hit of request 1 as failed, but the model does not"),
    ("jobs_of_steps", [], "has 0 steps in flight, but the model has 1 step"),
    ("jobs_of_steps", [NONE], "sends no job with step 1 in flight, but the model sends job 1"),
    ("found_by_a_lookup", {(0, "a"): None, (1, "a"): ("junk", 0)},
     "finds WRONG BYTES under key a in shard 2, but the model finds the bytes of a"),
    ("held_by_ranks", [NONE, frozenset({1})], "holds job 1 on rank 2 until its verdict, but the model does not"),
    ("jobs_of_ranks", [{1: "running"}, {}], "has job 1 running on rank 1, but the model has job 1 queued"),
    ("jobs_of_ranks", [{}, {}], "does not have job 1 queued on rank 1, but the model does"),
    ("unread_reports", [{}, {1: (NO_STORE, 1)}],
     ("has a report of job 1 (the store was away, and index 1 failed) ready on rank 2, "
      "but the model has a report of job 1 (no index failed)")),
    ("untold_copies", [frozenset({1}), NONE], "has word ready on rank 1 that job 1 is copied, but the model does not"),
]  # fmt: skip


def test_every_field_has_words_and_an_example():
    assert {field.name for field in dataclasses.fields(View)} == set(words.FIELDS) == {name for name, _, _ in TOLD}


@pytest.mark.parametrize(("name", "value", "told"), TOLD, ids=[name for name, _, _ in TOLD])
def test_the_first_difference_in_a_field_is_a_sentence(name, value, told):
    assert words.of_views(dataclasses.replace(MODEL, **{name: value}), MODEL) == [f"the connector {told}"]


def test_a_job_that_one_side_lacks_is_told_once():
    code = dataclasses.replace(MODEL, open_jobs_and_who_reported={}, who_copied={}, jobs={}, pins={})
    assert words.of_views(code, MODEL) == ["the connector does not have job 1 open, but the model does"]


def test_a_load_is_abandoned_and_not_copied():
    model = dataclasses.replace(MODEL, jobs={1: ("load", *STORE[1:])})
    assert words.of_views(dataclasses.replace(model, who_copied={1: frozenset({0})}), model) == [
        "the connector counts rank 1 as having abandoned job 1, but the model counts no rank"
    ]


def test_a_tracker_without_its_frontier_tells_what_is_left_to_store():
    code, model = (dataclasses.replace(MODEL, trackers={"1": (left, {}, "none")}) for left in (frozenset({1}), NONE))
    assert words.of_views(code, model) == [
        "the connector has index 2 of request 1 left to store, but the model has no index"
    ]


def test_a_difference_that_the_words_miss_is_still_told(monkeypatch):
    monkeypatch.setitem(words.FIELDS, "mute", lambda _: {})
    assert words.of_views(dataclasses.replace(MODEL, mute=True), MODEL) == [
        "the connector and the model differ in the field mute"
    ]


def test_a_mark_that_must_differ_from_the_model_s_says_what_fits():
    assert words.of_mark(1, "confirmed", "confirmed", ("promised",)) == (
        "the connector has block 1 marked as confirmed, but the model's mark (confirmed) needs it marked as promised here"
    )


def test_an_answer_names_its_hook():
    assert words.of_answer("has_pending_push_work", model=True) == (
        "the connector answers no to has_pending_push_work, but the model answers yes"
    )


def test_what_a_rank_hands_in_and_the_keys_that_it_uses_are_words():
    assert words.reports([]) == "no report"
    assert words.reports([(1, ()), (2, (1, 2))]) == (
        "a report of job 1 (no index failed) and a report of job 2 (indices 1 and 2 failed)"
    )
    assert words.key(0, b"a", "e1") == "key a of epoch e1 in shard 1"
