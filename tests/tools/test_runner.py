"""How `./dev test` runs its stages: forks, second runs, the summary, and a run that goes on after an interruption."""

import os
import re
import sys

import pytest

from scripts import runner, stages
from scripts.results import Results
from scripts.runner import MOST_SECOND_RUNS, Runner, Stage
from scripts.selection import ROOT, SEED_VARIABLE

HEAD = """
import os, pathlib, signal, sys, pytest
def runs(name):
    with pathlib.Path(name).open("a+") as file:
        print(os.getpid(), file=file)
        file.seek(0)
        return len(set(file))
"""
IT = os.path.join("tests", "test_a.py::test_it")
FAILS_ONCE = "def test_it(): assert runs('it') > 1, 'by chance'"


class Project:
    """Has only this project's plugins. `runs(name)` in a test counts the processes that have called it."""

    def __init__(self, root, capfd):
        self.root, self._capfd = root, capfd
        self.results = Results(root / "results.jsonl")
        (root / "pytest.ini").write_text(
            "[pytest]\naddopts = -p tests.support.plugins.forks -p tests.support.plugins.outcomes\n"
        )
        variables = ("PYTEST_DISABLE_PLUGIN_AUTOLOAD=1", f"PYTHONPATH={ROOT}")
        command = ("env", "-C", str(root), *variables, sys.executable, "-m", "pytest", f"--basetemp={root / 'temp'}")
        self.stage = Stage("tests", command, ("tests",))
        (root / "conftest.py").write_text("def pytest_addoption(parser): parser.addoption('--deep', action='count')")

    def write(self, file, text):
        path = self.root / "tests" / file
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(HEAD + text)

    def run(self, *more):
        passed = Runner(self.results).run([[self.stage, *more]])
        self.output = self._capfd.readouterr().out
        return passed

    def runs(self, name):
        return len((self.root / name).read_text().split())

    def outcomes(self):
        return {test["test"].partition("::")[2]: test["outcome"] for test in self.results.tests("tests")}


@pytest.fixture
def project(tmp_path, capfd):
    return Project(tmp_path, capfd)


def test_a_flaky_test_passes_in_a_new_process_and_the_summary_shows_both_outcomes(project):
    project.write("test_a.py", f"{FAILS_ONCE}\ndef test_other(): runs('other')")
    assert project.run()
    assert (project.runs("it"), project.runs("other")) == (2, 1)
    summary = project.output.partition(f"-- the first failure of {IT}")[2]
    assert "AssertionError: by chance" in summary
    assert f"FLAKY {IT} (tests): failed, second run passed" in summary


def test_the_summary_names_the_stage_that_left_the_least_memory(project, monkeypatch):
    taken, seen = project.root / "taken", project.root / "seen"

    def available():
        if seen.exists() or not taken.exists():
            return 8 << 30
        seen.touch()
        return 1 << 30

    monkeypatch.setattr(runner, "memory_available", available)
    project.write("test_a.py", "def test_it(): pass")
    assert project.run(Stage("greedy", ("sh", "-c", f"touch {taken}; until [ -e {seen} ]; do sleep 0.1; done")))
    assert re.search(r"least available memory: 1 GiB, at \d+:\d\d, during: greedy\n", project.output)


@pytest.mark.parametrize("second", ["assert False", "pytest.skip()"])
def test_a_second_run_must_pass_and_later_stages_run_anyway(project, second):
    project.write("test_a.py", f"{FAILS_ONCE}; {second}")
    assert not project.run(Stage("later", ("true",)))
    assert f"FAILED {IT} (tests): failed, second run failed" in project.output
    assert re.search(r"^tests .* FAILED\nlater .* passed\nall .* FAILED$", project.output, re.MULTILINE)


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("test_a.py", f"import pytest\n@pytest.mark.no_second_run\n{FAILS_ONCE}"),
        ("test_a.py", FAILS_ONCE.replace("by chance", "wrong KV: turn 2")),
        ("test_a.py", "def same_block(): return runs('it') > 1\ndef test_it(): assert same_block()"),
        ("test_a.py", "def check():\n poisoned = runs('it') < 2\n assert not poisoned\ndef test_it(): check()"),
        ("test_a.py", f"{FAILS_ONCE}\n" + "".join(f"def test_{n}(): 1 / 0\n" for n in range(MOST_SECOND_RUNS))),
        ("test_a.py", "runs('it'); import no_such_module"),
    ],
    ids=["chain", "message", "assertion", "helper", "many", "import"],
)
def test_these_failures_get_no_second_run(project, file, text):
    project.write(file, text)
    project.write("test_b.py", "def test_other(): pass")
    assert not project.run()
    assert project.runs("it") == 1
    assert "failed, no second run" in project.output
    assert project.outcomes()["test_other"] == "passed"


def test_a_failed_command_fails_the_run(project):
    project.write("test_a.py", FAILS_ONCE)
    assert not project.run(Stage("bad", ("false",)))


def test_files_share_no_heap_and_no_variable(project):
    test = "def test_{}():\n assert not hasattr(sys, 'left') and 'LEFT' not in os.environ\n sys.left = os.environ['LEFT'] = 'x'"
    for name in "ab":
        project.write(f"test_{name}.py", test.format(name))
    project.run()
    assert project.outcomes() == {"test_a": "passed", "test_b": "passed"}


def test_a_crash_fails_one_test_and_the_file_goes_on(project):
    project.write("test_a.py", "def test_before(): pass\ndef test_crash(): os._exit(0)\ndef test_after(): pass")
    project.write("test_b.py", "def test_other(): pass")
    assert not project.run()
    assert [name for name, outcome in project.outcomes().items() if outcome != "passed"] == ["test_crash"]
    assert len(project.outcomes()) == 4


def test_an_interrupted_run_repeats_no_outcome_and_forgets_no_failure(project):
    stop = "def test_stop():\n if runs('stop') == 1: os.kill(os.getpid(), signal.SIGKILL)"
    project.write("test_a.py", f"def test_good(): runs('good')\ndef test_bad(): assert 0, 'wrong bytes'\n{stop}")
    once = Stage("once", ("sh", "-c", f"echo 1 >>{project.root}/once"))
    assert not project.run(once)
    assert not project.run(once)
    assert project.outcomes() == {"test_good": "passed", "test_bad": "failed", "test_stop": "passed"}
    assert (project.runs("good"), project.runs("once")) == (1, 1)


@pytest.mark.parametrize(
    ("first", "second", "has_ended", "goes_on"),
    [("a", "a", False, True), ("a", "b", False, False), ("a-dirty", "a-dirty", False, False), ("a", "a", True, False)],
)
def test_only_an_interrupted_run_on_the_same_commit_goes_on(tmp_path, monkeypatch, first, second, has_ended, goes_on):
    monkeypatch.setattr(os, "environ", {SEED_VARIABLE: "7"})
    results = Results(tmp_path / "release.jsonl")
    stages.begin(results, first, new_seed=True, resume=True)
    results.add(stage="lint", exit_code=0)
    if has_ended:
        results.add(passed=False)
    os.environ[SEED_VARIABLE] = "8"
    stages.begin(results, second, new_seed=True, resume=True)
    assert (bool(results.stages()), os.environ[SEED_VARIABLE]) == ((True, "7") if goes_on else (False, "8"))
