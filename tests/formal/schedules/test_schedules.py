"""A rank's real threads under seeded schedules: the right code passes, TLC follows it, and each wrong version is found."""

import functools
import tomllib
from collections import Counter
from pathlib import Path

import pytest

from conformance.tla import tlc
from scripts.selection import SEED_VARIABLE, seed
from tests.formal.schedules.encrypted_run import EncryptedRun, SecretFileRun
from tests.formal.schedules.recordings import refused
from tests.formal.schedules.run import Run
from tests.formal.twins.edits import put_in

pytestmark = pytest.mark.starts_first

SCHEDULES, RECORDED = {Run: 250, EncryptedRun: 60, SecretFileRun: 30}, {Run: 40, EncryptedRun: 15, SecretFileRun: 8}
NAMED = {"plain": Run, "default": EncryptedRun, "secret_file": SecretFileRun}
KINDS = pytest.mark.parametrize("kind", NAMED.values(), ids=NAMED)
FINDS, MOST_TRIES = 3, 400
"""So many seeds must find each wrong version. Any edit changes what a seed does, so a single find could be luck."""
WRONG = tomllib.loads((Path(__file__).parent / "wrong.toml").read_text(encoding="utf-8"))
TROUBLE = {
    "one pass", "as on a GPU", "without the loop", "direct", "shutdown", "abandoned", "load DONE", "store DONE", "late load",
    "given up", "load call silent", "store call silent", "get wrong checksum", "get TRANSFER_FAIL", "put TRANSFER_FAIL",
    "load in this process CopyError", "load lane died", "put lane died", "read_file EIO", "read_file wrong checksum",
    "read_file call silent",
}  # fmt: skip
WITH_A_SECRET = {
    "one pass", "as on a GPU", "without the loop", "load DONE", "store DONE", "late load", "encrypted", "encrypted and compressed",
    "opened from a get", "opened from shared memory", "opened under the old secret",
    "opened and decompressed", "refused from a get", "refused from shared memory",
    "get wrong checksum", "read_file wrong checksum", "get TRANSFER_FAIL", "put TRANSFER_FAIL",
}  # fmt: skip
WITH_SECRET_FILE = {
    "store DONE", "encrypted", "opened from a get", "opened from shared memory", "opened from a file",
    "opened under the old secret", "opened and decompressed", "refused from a get", "refused from a file",
}  # fmt: skip
MUST_OCCUR = {Run: TROUBLE, EncryptedRun: WITH_A_SECRET, SecretFileRun: WITH_SECRET_FILE}


def repeat(number):
    return f"Repeat it with: {SEED_VARIABLE}={number} ./dev test tests/formal/schedules"


def passing(kind, seeds):
    """What occurred in these schedules, and the recording of each."""
    seen, recordings = Counter(), {}
    for number in seeds:
        try:
            run = kind(number)
        except Exception as error:
            error.add_note(repeat(number))
            raise
        assert not run.findings, f"seed {number} of {kind.__name__} ({run.mode}): {run.findings[0]}. {repeat(number)}"
        seen += run.seen
        if run.recorder.events:
            recordings[kind, number] = run.recorder.events
    return seen, recordings


def assert_followed(recordings, events):
    for (kind, number), event in zip(recordings, events, strict=False):
        assert event is None, f"seed {number} of {kind.__name__}: the model does not allow {event}. {repeat(number)}"


@functools.cache
def right_runs(kind):
    return passing(kind, range(seed(), seed() + SCHEDULES[kind]))


def first(count, recordings):
    return dict(list(recordings.items())[:count])


@functools.cache
def finders(name):
    """The first `FINDS` schedules that find the wrong version, always from seed 0 on."""
    wrong, found = WRONG[name], []
    with put_in(wrong):
        for number in range(MOST_TRIES):
            run = NAMED[wrong.get("runs", "plain")](number)
            is_recorded = not (run.seen["shutdown"] or run.has_folder)  # a recording ends at the shutdown
            if (is_recorded or "refused" not in wrong) and any(wrong["finding"] in finding for finding in run.findings):
                found.append(run)
            if len(found) == FINDS:
                break
    return found


@KINDS
def test_no_schedule_breaks_a_rule_and_every_kind_of_trouble_occurs(kind):
    seen, _ = right_runs(kind)
    assert MUST_OCCUR[kind] - seen.keys() == set()


@KINDS
def test_a_seed_repeats_its_schedule(kind):
    recordings = first(RECORDED[kind] // 2, right_runs(kind)[1])
    assert passing(kind, [number for _, number in recordings])[1] == recordings


@pytest.mark.long
@pytest.mark.parametrize("name", WRONG)
def test_several_schedules_find_a_wrong_version(name):
    assert len(finders(name)) == FINDS, f"too few of {MOST_TRIES} schedules find it; make its trouble more likely"


@pytest.mark.long
def test_the_model_follows_the_right_code_and_refuses_wrong_versions(tmp_path):
    """One run of TLC serves both."""
    right = {key: one for kind in RECORDED for key, one in first(RECORDED[kind], right_runs(kind)[1]).items()}
    wrong = {name: finders(name)[0].recorder.events for name in WRONG if "refused" in WRONG[name]}
    events = refused([*right.values(), *wrong.values()], tmp_path)
    assert_followed(right, events)
    found = {name: event and event[0] for name, event in zip(wrong, events[len(right) :], strict=True)}
    assert {name: action for name, action in found.items() if action not in WRONG[name]["refused"].split(" or ")} == {}


def test_every_action_of_the_model_is_recorded():
    actions = {line.split('"')[1] for line in tlc.find("RankTrace.tla").read_text().splitlines() if "e[1] =" in line}
    assert {event[0] for events in right_runs(Run)[1].values() for event in events} == actions


@pytest.mark.deep
@KINDS
def test_many_more_schedules(kind, tmp_path):
    _, recordings = passing(kind, range(seed() + SCHEDULES[kind], seed() + 4 * SCHEDULES[kind]))
    some = first(5 * RECORDED[kind], recordings)
    assert_followed(some, refused(list(some.values()), tmp_path))
