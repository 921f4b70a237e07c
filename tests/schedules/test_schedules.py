"""A rank's real threads under seeded schedules: the right code passes, TLC follows it, and each wrong version is found."""

import contextlib
import functools
import importlib
import inspect
import textwrap
import tomllib
from collections import Counter
from pathlib import Path
from unittest import mock

import pytest

from conformance.tla import tlc
from scripts.selection import SEED_VARIABLE, seed
from tests.schedules.recordings import refused
from tests.schedules.run import Run

SCHEDULES, RECORDED, DEEP_SCHEDULES = 250, 40, 1500
FINDS, MOST_TRIES = 3, 400
"""So many seeds must find each wrong version. Any edit changes what a seed does, so a single find could be luck."""
WRONG = tomllib.loads((Path(__file__).parent / "wrong.toml").read_text(encoding="utf-8"))
MUST_OCCUR = {
    "one pass", "as on a GPU", "without the loop", "direct", "shutdown", "abandoned", "load DONE", "store DONE", "late load",
    "given up", "load call silent", "store call silent", "get wrong checksum", "get TRANSFER_FAIL", "put TRANSFER_FAIL",
    "load in this process CopyError", "load lane died", "put lane died", "read_file EIO", "read_file wrong checksum",
    "read_file call silent",
}  # fmt: skip


def repeat(number):
    return f"Repeat it with: {SEED_VARIABLE}={number} ./dev test tests/schedules"


def passing(seeds):
    """What occurred in these schedules, and the recording of each."""
    seen, recordings = Counter(), {}
    for number in seeds:
        try:
            run = Run(number)
        except Exception as error:
            error.add_note(repeat(number))
            raise
        assert not run.findings, f"seed {number} ({run.mode}): {run.findings[0]}. {repeat(number)}"
        seen += run.seen
        if run.recorder.events:
            recordings[number] = run.recorder.events
    return seen, recordings


def assert_followed(recordings, events):
    for number, event in zip(recordings, events, strict=False):
        assert event is None, f"seed {number}: the model does not allow {event}. {repeat(number)}"


@functools.cache
def right_runs():
    return passing(range(seed(), seed() + SCHEDULES))


def changed(function, old, new, **_):
    """A patch that puts the function in with one change of its source. Its lines keep their file, so they are still traced."""
    module_name, _, path = function.partition(":")
    module, (class_name, name) = importlib.import_module(f"kvledger.{module_name}"), path.split(".")
    lines, first = inspect.getsourcelines(getattr(getattr(module, class_name), name))
    source = "".join(lines)
    assert source.count(old) == 1, f"{function} has changed: update wrong.toml"
    made = {}
    code = compile("\n" * (first - 1) + textwrap.dedent(source.replace(old, new)), module.__file__, "exec")
    exec(code, vars(module), made)
    return mock.patch.object(getattr(module, class_name), name, made[name])


@functools.cache
def finders(name):
    """The first `FINDS` schedules that find the wrong version, always from seed 0 on."""
    wrong, found = WRONG[name], []
    with contextlib.ExitStack() as patches:
        for change in (wrong, *filter(None, [wrong.get("also")])):
            patches.enter_context(changed(**change))
        for number in range(MOST_TRIES):
            run = Run(number)
            is_recorded = not (run.seen["shutdown"] or run.has_folder)  # a recording ends at the shutdown
            if (is_recorded or "refused" not in wrong) and any(wrong["finding"] in finding for finding in run.findings):
                found.append(run)
            if len(found) == FINDS:
                break
    return found


def test_no_schedule_breaks_a_rule_and_every_kind_of_trouble_occurs():
    seen, _ = right_runs()
    assert MUST_OCCUR - seen.keys() == set()


def test_a_seed_repeats_its_schedule():
    recordings = dict(list(right_runs()[1].items())[:20])
    assert passing(recordings)[1] == recordings


@pytest.mark.parametrize("name", WRONG)
def test_several_schedules_find_a_wrong_version(name):
    assert len(finders(name)) == FINDS, f"too few of {MOST_TRIES} schedules find it; make its trouble more likely"


def test_the_model_follows_the_right_code_and_refuses_wrong_versions(tmp_path):
    """One run of TLC serves both."""
    right = dict(list(right_runs()[1].items())[:RECORDED])
    wrong = {name: finders(name)[0].recorder.events for name in WRONG if "refused" in WRONG[name]}
    events = refused([*right.values(), *wrong.values()], tmp_path)
    assert_followed(right, events)
    found = {name: event and event[0] for name, event in zip(wrong, events[len(right) :], strict=True)}
    assert found == {name: WRONG[name]["refused"] for name in wrong}


def test_every_action_of_the_model_is_recorded():
    actions = {line.split('"')[1] for line in tlc.find("RankTrace.tla").read_text().splitlines() if "e[1] =" in line}
    assert {event[0] for events in right_runs()[1].values() for event in events} == actions


@pytest.mark.deep
def test_many_more_schedules(tmp_path):
    _, recordings = passing(range(seed() + SCHEDULES, seed() + DEEP_SCHEDULES))
    some = dict(list(recordings.items())[: 5 * RECORDED])
    assert_followed(some, refused(list(some.values()), tmp_path))
