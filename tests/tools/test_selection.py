"""Which checks run when."""

import os
import re
import subprocess
import sys
from types import SimpleNamespace

import hypothesis.core
import pytest

from conformance.model import main, manifest
from kvledger.settings import releases
from scripts import selection, stages
from scripts.selection import ROOT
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


SAMPLES = {
    "unit": ("unit/test_keys.py", ""),
    "integration": ("integration/test_hits.py", ""),
    "deep": ("integration/test_deep.py", "pytest.mark.deep"),
    "tools": ("tools/test_images.py", ""),
    "chart": ("tools/test_chart.py", "pytest.mark.long, pytest.mark.covers('deploy/')"),
    "bench": ("tools/test_bench.py", "pytest.mark.long, pytest.mark.uses('deploy/')"),
    "tours": ("formal/refinement/test_tours.py", "pytest.mark.long, pytest.mark.starts_first"),
    "served": ("real/e2e/test_served.py", ""),
    "restart": ("real/e2e/test_restart.py", "pytest.mark.short"),
}
"""The tests of a small project: the name of each, its file, and the file's markers."""


@pytest.fixture
def collect(tmp_path):
    """Returns the tests of `SAMPLES` that our `conftest.py` chooses, in their order."""
    for name, (file, marks) in SAMPLES.items():
        write(tmp_path, f"tests/{file}", f"import pytest\npytestmark = [{marks}]\ndef test_{name}(): pass\n")
    write(tmp_path, "pytest.ini", "")
    write(tmp_path, "conftest.py", "from scripts import selection\nselection.changed_files = lambda file: [file]\n")

    def names(*options):
        command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--collect-only", "-q", *options]
        variables = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        done = subprocess.run(
            command, cwd=tmp_path, env=variables, check=True, capture_output=True, text=True, timeout=120
        )
        return re.findall(r"::test_(\w+)", done.stdout)

    return names


def test_folders_and_markers_decide_which_tests_are_long(collect):
    assert set(collect("--ci")) == {"unit", "integration", "tools", "restart"}
    assert set(collect("--long")) == {"deep", "chart", "bench", "tours", "served"}
    assert set(collect("-m", "e2e or quick")) == {"unit", "served", "restart"}


def test_a_file_that_takes_long_starts_first(collect):
    assert collect("tests/unit", "tests/formal") == ["tours", "unit"]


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
def test_a_change_concerns_the_tests_of_its_part(collect, file, concerned):
    assert set(collect(f"--since={file}")) == concerned


@pytest.mark.parametrize(
    ("file", "marker", "is_imported"),
    [
        ("tests/unit/test_keys.py", "quick", True),
        ("tests/conformance/test_kvledger.py", "quick", True),
        ("tests/integration/test_hits.py", "quick", False),
        ("tests/integration/test_hits.py", "not quick", True),
    ],
)
def test_a_stage_imports_only_the_files_with_its_marker(file, marker, is_imported):
    config = SimpleNamespace(option=SimpleNamespace(markexpr=marker))
    assert (conftest.pytest_ignore_collect(ROOT / file, config) is None) == is_imported


def flat(lanes):
    return {stage.name: stage for lane in lanes for stage in lane}


def test_a_change_of_the_model_adds_the_models():
    assert stages.ALL_MODELS.name in flat(stages.changed("HEAD", ["spec/MC.cfg"]))
    assert stages.ALL_MODELS.name not in flat(stages.changed("HEAD", ["impl/kvledger/runtime/health.py"]))


def test_the_paths_that_folders_and_markers_name_exist():
    paths = [f"tests/{name}" for name in selection.FOLDERS]
    paths += [path for folder in selection.FOLDERS.values() for path in folder.covers + folder.uses]
    for file in (ROOT / "tests").rglob("test_*.py"):
        for arguments in re.findall(r"mark\.(?:covers|uses)\(([^)]*)\)", file.read_text(encoding="utf-8")):
            paths += re.findall(r'"([^"]*)"', arguments)
    assert "scripts/conda_python.sh" in paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_the_seed_reaches_hypothesis_and_a_wrong_seed_is_refused(monkeypatch):
    assert hypothesis.core.global_force_seed is not None
    config = SimpleNamespace(option=SimpleNamespace(hypothesis_seed=None))
    monkeypatch.setenv(selection.SEED_VARIABLE, "7")
    conftest.pytest_configure(config)
    assert config.option.hypothesis_seed == "7"
    monkeypatch.setenv(selection.SEED_VARIABLE, "seven")
    with pytest.raises(SystemExit, match="TEST_SEED=seven"):
        selection.seed()


def test_each_change_runs_each_link_of_the_chain_without_a_second_run():
    assert {"MC", "MCHazards", "no-pins"} <= {check.name for check in main.read(["--ci"])[1]}
    files = [
        f"tests/{file}.py"
        for file in ("formal/proof/test_prove", "formal/refinement/test_single_slices", "real/gpu/test_connector")
    ]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "--ci", "-m", "no_second_run", *files]
    listed = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True, timeout=300).stdout
    assert [file for file in files if f"{file}::" not in listed] == []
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
    [
        ("", "quick"),
        ("--all", "all"),
        ("--release", "release"),
        ("--changed", "changed"),
        ("--changed HEAD", "changed"),
    ],
)
def test_options_choose_a_set(options, name):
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
