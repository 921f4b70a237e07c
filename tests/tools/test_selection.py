"""Which checks run when, and the record of the long checks."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import hypothesis.core
import pytest

from conformance.model import main, manifest
from conformance.tla import java, module
from kvledger.settings import releases
from scripts import inputs, selection, stages
from scripts.passed import Record, hash_files, is_among
from scripts.selection import CHECKS
from tests import conftest
from tests.support.programs import VENV, program

ROOT = Path(__file__).resolve().parents[2]


def write(folder, file, text="x"):
    (folder / file).parent.mkdir(parents=True, exist_ok=True)
    (folder / file).write_text(text)


def git(folder, *arguments):
    who = {f"GIT_{role}_{fact}": "x@example.org" for role in ("AUTHOR", "COMMITTER") for fact in ("NAME", "EMAIL")}
    subprocess.run(["git", "-C", str(folder), *arguments], check=True, env={**os.environ, **who}, timeout=60)


def commit(folder, file):
    write(folder, file)
    git(folder, "add", ".")
    git(folder, "commit", "--quiet", "--message", "x")


def test_a_change_is_what_is_not_pushed_or_else_the_last_step(tmp_path_factory):
    origin, clone = tmp_path_factory.mktemp("origin"), tmp_path_factory.mktemp("clone")

    def changed(folder):
        return selection.changed_files(selection.default_base(folder), folder)

    git(origin, "init", "--quiet")
    commit(origin, "first.py")
    commit(origin, "second.py")
    assert changed(origin) == {"second.py"}
    write(origin, "new.py")
    assert changed(origin) == {"new.py"}

    git(clone, "clone", "--quiet", origin.as_uri(), ".")
    commit(clone, "third.py")
    commit(clone, "fourth.py")
    write(clone, "first.py", "edited")
    assert changed(clone) == {"first.py", "third.py", "fourth.py"}
    with pytest.raises(SystemExit, match="--changed nowhere: git finds no such commit"):
        selection.changed_files("nowhere", clone)


@pytest.mark.parametrize(
    ("file", "counts"),
    [
        ("code/old.py", True),
        ("code/deep/new.toml", True),
        ("README.md", True),
        ("code/README.md", False),
        ("code/__pycache__/old.pyc", False),
        ("code/cli/app.py", False),
        ("other.py", False),
    ],
)
def test_a_hash_covers_the_named_files_and_no_prose_of_a_folder(tmp_path, file, counts):
    parts = ["code/", "!code/cli/", "README.md"]
    write(tmp_path, "code/old.py")
    before = hash_files(parts, tmp_path)
    write(tmp_path, file, "other")
    assert (hash_files(parts, tmp_path) != before) == counts


LONG_TESTS = """
import os, pathlib, pytest
def test_passes(): pass
def test_skips(): pytest.skip("no")
def test_may_fail(): assert "FAIL" not in os.environ
def test_edits_its_input():
    if "EDIT" in os.environ:
        (pathlib.Path() / "spec").joinpath("Util.tla").write_text("edited during the run")
"""


@pytest.fixture
def run(tmp_path):
    """Runs pytest in a project that has only this project's choice of tests. Returns the tests that have run."""
    for file in (
        "tests/conftest.py",
        "tests/checks.toml",
        "scripts/selection.py",
        "scripts/passed.py",
        "scripts/inputs.py",
    ):
        (tmp_path / file).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / file, tmp_path / file)
    write(tmp_path, "pytest.ini", "[pytest]\npythonpath = .\n")

    def run(*arguments, **variables):
        variables |= {"PYTHONPATH": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        # In the usual place, pytest would first delete the folders of earlier runs, which can take minutes.
        command = [sys.executable, "-m", "pytest", "-v", f"--basetemp={tmp_path / 'temporary'}", "tests", *arguments]
        ran = subprocess.run(
            command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True, timeout=120, check=False
        )
        return set(re.findall(r"^\S+::test_(\w+) [A-Z]+", ran.stdout, re.MULTILINE))

    return run


def test_a_process_that_replaces_a_crashed_process_goes_on_with_the_due_tests(run, tmp_path):
    tests = "import os\ndef test_before(): pass\ndef test_crash(): os._exit(1)\ndef test_after(): pass\n"
    write(tmp_path, "tests/proof/test_wrong.py", tests)
    run("--due", "-p", "xdist.plugin", "-n", "1")
    assert {name.partition("::")[2] for name in Record(tmp_path / ".ci/passed").read()} == {"test_before", "test_after"}


def test_a_long_test_is_due_until_it_has_passed_with_todays_inputs(run, tmp_path):
    write(tmp_path, "tests/proof/test_wrong.py", LONG_TESTS)
    write(tmp_path, "spec/MC.tla")
    assert run("-k", "passes") == {"passes"}
    assert run("--due", FAIL="1") == {"skips", "may_fail", "edits_its_input"}
    write(tmp_path, "spec/README.md", "prose")
    assert run("--due") == {"skips", "may_fail"}
    assert run("-k", "may_fail", FAIL="1") == {"may_fail"}
    assert run("--due") == {"skips", "may_fail"}, "a failure withdraws the pass"

    write(tmp_path, "spec/Util.tla")
    assert run("--ci", EDIT="1") == {"passes", "skips", "may_fail", "edits_its_input"}
    write(tmp_path, "spec/Util.tla")
    assert run("--due") == {"skips", "edits_its_input"}


def test_a_long_stage_runs_until_it_has_passed_and_the_table_tells_what_did_not_run(tmp_path, capfd):
    record = Record(tmp_path / "passed")
    good, bad = stages.Stage("good", ("true",), ("dev",)), stages.Stage("bad", ("false",), ("dev",))

    def results(*some):
        code = stages.run(some, record)
        rows = re.findall(r"^(good|bad) +(\d+:\d\d)?.*  ([A-Za-z ]+)$", capfd.readouterr().out, re.MULTILINE)
        return code, [(name, bool(time), result.strip()) for name, time, result in rows]

    assert results(bad, good) == (1, [("bad", True, "FAILED"), ("good", False, "did not run")])
    assert results(good) == (0, [("good", True, "passed")])
    assert results(good, bad) == (1, [("good", False, "not due"), ("bad", True, "FAILED")])


@pytest.mark.parametrize(
    ("name", "deep", "long"),
    [
        ("tests/integration/test_hits.py::test_x", False, False),
        ("tests/integration/test_hits.py::test_x", True, True),
        ("tests/e2e/test_served.py::test_x", False, True),
        ("tests/e2e/test_restart.py::test_x", False, False),
    ],
)
def test_which_tests_are_long(name, deep, long):
    assert selection.is_long(name, deep=deep) == long


@pytest.mark.parametrize(
    ("file", "concerned"),
    [
        ("impl/kvledger/worker/side.py", {"unit", "integration"}),
        ("bench/busy.py", {"tools"}),
        ("tests/integration/test_hits.py", {"integration"}),
        ("docs/disk.md", set()),
    ],
)
def test_a_change_concerns_the_short_tests_of_its_part(file, concerned):
    folders = ("unit", "integration", "tools")
    assert {one for one in folders if selection.is_concerned(f"tests/{one}/test_hits.py::test_x", [file])} == concerned


def test_what_the_table_of_checks_names_exists():
    tables = CHECKS["also_reads"], CHECKS["only_about"], CHECKS["concerned_by"]
    starts = [*CHECKS["long"], *CHECKS["always"], *CHECKS["first"], *(key for table in tables for key in table)]
    starts += [start for of_marker in CHECKS["markers"].values() for start in of_marker]
    for start in (start for start in starts if start.startswith("tests/")):
        file, _, name = start.partition("::")
        assert list(ROOT.glob(f"{file}*")), start
        assert all(word in (ROOT / file).read_text() for word in re.findall(r"\w+", name)), start
    hashed = selection.paths([*CHECKS["sets"], *(name for names in tables[0].values() for name in names)])
    hashed += [f"impl/kvledger/{name}" for names in tables[1].values() for name in names]
    assert [path for path in hashed if not (ROOT / path.removeprefix("!")).exists()] == []


PROJECT = {
    "harness/ranks.py": "import tests.published.catalog",
    "tests/published/catalog.py": "HERE = __file__",
    "tests/published/engine.py": "import kvledger",
    "tests/published/models.toml": "",
    "tests/integration/conftest.py": "",
    "demo/__main__.py": "",
    "impl/kvledger/connector.py": "",
    "docs/api.md": "",
}
CATALOG = {"tests/published/catalog.py", "tests/published/models.toml"}


@pytest.mark.parametrize(
    ("source", "added"),
    [
        ("import os", set()),
        ('"""See harness.ranks."""', set()),
        ("from harness import ranks", {"harness/ranks.py", *CATALOG}),
        ("def later(): from tests.published.catalog import x", CATALOG),
        ('PROGRAM = "from tests.published.engine import x"', {"tests/published/engine.py", "impl/"}),
        ('run([python, "-m", "demo"])', {"demo/__main__.py"}),
        ('run(python, "-m", "kvledger")', {"impl/"}),
        ('PAGE = ROOT / "docs" / "api.md"', {"docs/api.md"}),
    ],
)
def test_a_test_depends_on_what_it_imports_starts_and_reads(tmp_path, source, added):
    test = "tests/integration/test_hits.py"
    for file, text in (PROJECT | {test: source}).items():
        write(tmp_path, file, text)
    assert set(inputs.of([test], tmp_path)) == {test, "tests/integration/conftest.py", *inputs.VERSIONS, *added}


def test_each_long_check_but_the_proofs_watches_the_product_and_the_versions():
    watched = {stage.name: stage.inputs for stage in stages.everything("--ci") if stage.inputs}
    for path in ROOT.glob("tests/**/test_*.py"):
        file = path.relative_to(ROOT).as_posix()
        is_listed = any(start.startswith(file) for start in CHECKS["long"])
        if is_listed or selection.is_long(file, deep="pytest.mark.deep" in path.read_text(encoding="utf-8")):
            watched[file] = selection.inputs(file)
    blind = [name for name, parts in watched.items() if not any(part.startswith("impl/") for part in parts)]
    assert [name for name in blind if not name.startswith("tests/proof/")] == []
    assert all("constraints.txt" in parts for parts in watched.values())
    assert is_among("impl/kvledger/mooncake/native.py", watched["tests/rdma/test_soft_roce.py"])
    assert is_among("Dockerfile", watched["tests/e2e/test_image.py"])


def test_the_seed_reaches_hypothesis_and_a_wrong_seed_is_refused(monkeypatch):
    assert hypothesis.core.global_force_seed is not None
    config = SimpleNamespace(option=SimpleNamespace(hypothesis_seed=None))
    monkeypatch.setenv(selection.SEED_VARIABLE, "7")
    conftest.pytest_configure(config)
    assert config.option.hypothesis_seed == "7"
    monkeypatch.setenv(selection.SEED_VARIABLE, "seven")
    with pytest.raises(SystemExit, match="TEST_SEED=seven"):
        selection.seed()


def test_a_model_is_due_when_its_meaning_has_changed(monkeypatch):
    checks, counts, text_of = manifest.load(), manifest.counts(), module.text_of
    passed = {f"TLC {check.name}": main.inputs(check, counts.get(check.counted(), {})) for check in checks}

    def due_after(edited, old, new):
        assert old in text_of(edited)
        changed = text_of(edited).replace(old, new)
        monkeypatch.setattr(module, "text_of", lambda name: changed if name == edited else text_of(name))
        return {check.name for check in main.due_checks(checks, passed)}

    of_tail = {check.name for check in checks if check.base.startswith("Tail")}
    assert due_after("Tail", "\nInit ==", "\n(* prose *)\nSpare == 1\nInit ==") == set()
    assert due_after("Tail", "\nInit ==", "\nASSUME End > 0\nInit ==") == of_tail
    assert due_after("Tail", "Fence == End + 1", "Fence == End + 2") == of_tail
    assert due_after("Tail", "Init ==\n  /", "Init ==\n   /") == of_tail, "TLA+ reads columns"
    assert due_after("MCTailMutants", "Always == TRUE", "Always == FALSE") == {"end-of-a-running-request"}
    assert {"MCDraft", "TailRefinesInd"} <= due_after("MooncakeStoreInd", "\nForget ==", "\nForget == FALSE /\\")
    assert {"MC", "no-pins"} <= {check.name for check in checks if main.is_core(check)}
    monkeypatch.setattr(java, "digest_of", lambda _: "another TLC")
    assert len(due_after("Tail", "", "")) == len(checks)


def test_ci_runs_each_link_of_the_chain_whatever_the_record_says():
    assert {"MC", "MCHazards"} <= {check.name for check in manifest.load() if main.is_core(check)}
    for file in ("proof/test_prove.py", "refinement/test_single_slices.py", "gpu/test_connector.py"):
        assert not selection.is_long(f"tests/{file}::test_x", deep=False)
    always = [stage.command for stage in stages.everything("--ci") if not stage.inputs]
    assert ("scripts/cuda.sh", "tests/gpu/test_connector.py") in always


def test_every_supported_release_has_a_stage_and_the_newest_vllm_always_runs():
    (_, installed), (_, beyond) = releases.VLLM
    *older, newest = [f"vLLM 0.{minor}.0" for minor in range(installed + 1, beyond)]
    by_name = {stage.name: stage for stage in stages.everything("--ci")}
    assert by_name[newest].inputs == ()
    assert all("impl/" in by_name[name].inputs for name in older)
    assert f"Mooncake {selection.MOONCAKE}" in by_name


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail.Exception), ("", pytest.skip.Exception)])
def test_a_missing_program_fails_in_ci_and_skips_elsewhere(ci, outcome, monkeypatch):
    monkeypatch.setenv("CI", ci)
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception)) as raised:
        program("no-such-program")
    assert raised.type is outcome


def test_actionlint_accepts_the_workflow_and_refuses_a_wrong_one(tmp_path):
    def lint(file):
        command = [program("actionlint"), f"-shellcheck={VENV / 'bin' / 'shellcheck'}", str(file)]
        return subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)

    workflow, wrong = ROOT / ".github/workflows/ci.yml", tmp_path / "wrong.yml"
    assert (ran := lint(workflow)).returncode == 0, ran.stdout
    wrong.write_text(workflow.read_text().replace("github.event_name", "github.no_such_name"))
    assert "no_such_name" in lint(wrong).stdout
