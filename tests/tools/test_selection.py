"""Which checks run when."""

import os
import re
import subprocess
from types import SimpleNamespace

import hypothesis.core
import pytest

from conformance.model import main, manifest
from kvledger.settings import releases
from scripts import selection, stages
from scripts.selection import CHECKS, ROOT
from tests import conftest
from tests.support.programs import VENV, program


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


def test_a_commit_with_an_edited_or_new_file_is_dirty(tmp_path):
    git(tmp_path, "init", "--quiet")
    commit(tmp_path, "first.py")
    clean = selection.commit(tmp_path)
    assert re.fullmatch("[0-9a-f]{40}", clean)
    write(tmp_path, "new.py")
    assert selection.commit(tmp_path) == f"{clean}-dirty"


@pytest.mark.parametrize(
    ("name", "deep", "long"),
    [
        ("tests/integration/test_hits.py::test_x", False, False),
        ("tests/integration/test_hits.py::test_x", True, True),
        ("tests/real/e2e/test_served.py::test_x", False, True),
        ("tests/real/e2e/test_restart.py::test_x", False, False),
    ],
)
def test_which_tests_are_long(name, deep, long):
    assert selection.is_long(name, deep=deep) == long


SHORT = {"unit": "unit/test_keys.py", "integration": "integration/test_hits.py", "tools": "tools/test_images.py"}
LONG = {"chart": "tools/test_chart.py", "tours": "formal/refinement/test_tours.py", "served": "real/e2e/test_served.py"}


@pytest.mark.parametrize(
    ("file", "concerned"),
    [
        ("impl/kvledger/analysis/sizing/cache.py", {"unit", "integration"}),
        ("impl/kvledger/protocol/rank.py", {"unit", "integration", "tours"}),
        ("spec/MC.cfg", {"tours"}),
        ("deploy/compose.yaml", {"tools", "chart"}),
        ("tests/integration/test_hits.py", {"integration"}),
        ("tests/real/e2e/test_served.py", {"served"}),
        ("docs/guides/storage.md", set()),
    ],
)
def test_a_change_concerns_the_tests_of_its_part(file, concerned):
    tests = {name: f"tests/{test}::test_x" for name, test in (SHORT | LONG).items()}
    assert {name for name in tests if selection.is_concerned(tests[name], [file], is_long=name in LONG)} == concerned


def flat(lanes):
    return {stage.name: stage for lane in lanes for stage in lane}


def test_a_change_of_the_model_adds_the_models():
    assert stages.ALL_MODELS.name in flat(stages.changed("HEAD", ["spec/MC.cfg"]))
    assert stages.ALL_MODELS.name not in flat(stages.changed("HEAD", ["impl/kvledger/runtime/health.py"]))


def test_what_the_table_of_checks_names_exists():
    rules = CHECKS["all_concerned_by"], CHECKS["short_concerned_by"]
    lists = [CHECKS[name] for name in ("long", "always", "first", "no_second_run")]
    for start in (start for starts in (*lists, *rules, *CHECKS["markers"].values()) for start in starts):
        file, _, name = start.partition("::")
        assert list(ROOT.glob(f"{file}*")), start
        assert all(word in (ROOT / file).read_text() for word in re.findall(r"\w+", name)), start
    paths = [path for rule in rules for paths in rule.values() for path in paths]
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_the_seed_reaches_hypothesis_and_a_wrong_seed_is_refused(monkeypatch):
    assert hypothesis.core.global_force_seed is not None
    config = SimpleNamespace(option=SimpleNamespace(hypothesis_seed=None), addinivalue_line=lambda *_: None)
    monkeypatch.setenv(selection.SEED_VARIABLE, "7")
    conftest.pytest_configure(config)
    assert config.option.hypothesis_seed == "7"
    monkeypatch.setenv(selection.SEED_VARIABLE, "seven")
    with pytest.raises(SystemExit, match="TEST_SEED=seven"):
        selection.seed()


def test_each_change_runs_each_link_of_the_chain_without_a_second_run():
    assert {"MC", "MCHazards", "no-pins"} <= {check.name for check in main.read(["--ci"])[1]}
    for file in ("formal/proof/test_prove.py", "formal/refinement/test_single_slices.py", "real/gpu/test_connector.py"):
        assert not selection.is_long(f"tests/{file}::test_x", deep=False)
        assert selection.is_in(CHECKS["no_second_run"], f"tests/{file}::test_x")
    commands = [(*stage.command, *stage.tests) for stage in flat(stages.each_change()).values()]
    assert ("scripts/cuda.sh", "tests/real/gpu/test_connector.py") in commands
    assert (*stages.MODELS, "--ci") in commands


def test_a_release_has_the_nightly_set_each_supported_release_and_each_deep_model():
    (_, installed), (_, beyond) = releases.VLLM
    *older, newest = [f"vLLM 0.{minor}.0" for minor in range(installed + 1, beyond)]
    deep = [f"{check.name} (TLC)" for check in manifest.load() if check.deep]
    assert newest in flat(stages.each_change())
    assert {newest, f"Mooncake {selection.MOONCAKE}"} <= flat(stages.nightly()).keys()
    assert {*flat(stages.nightly()), *older, *deep} <= flat(stages.release()).keys()


@pytest.mark.parametrize(
    ("options", "name"),
    [("", "quick"), ("--all", "all"), ("--all --deep", "release"), ("--due", "changed"), ("--changed HEAD", "changed")],
)
def test_old_options_choose_a_set(options, name):
    assert stages.parse(options.split()).set == name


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
