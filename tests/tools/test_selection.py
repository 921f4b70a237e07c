"""What CI runs: a fixed set, and each long check that a change concerns."""

import os
import re
import subprocess
from pathlib import Path
from types import SimpleNamespace

import hypothesis.core
import pytest

from conformance.model import main, manifest
from kvledger.settings import releases
from scripts import selection
from tests import conftest
from tests.support.programs import VENV, program

ROOT = Path(__file__).resolve().parents[2]


def git(folder, *arguments):
    who = {f"GIT_{role}_{fact}": "x@example.org" for role in ("AUTHOR", "COMMITTER") for fact in ("NAME", "EMAIL")}
    subprocess.run(["git", "-C", str(folder), *arguments], check=True, env={**os.environ, **who}, timeout=60)


def commit(folder, file, text="x"):
    (folder / file).parent.mkdir(parents=True, exist_ok=True)
    (folder / file).write_text(text)
    git(folder, "add", ".")
    git(folder, "commit", "--quiet", "--message", "x")


def changed(folder):
    return selection.changed_files.__wrapped__(folder)


@pytest.fixture
def repository(tmp_path):
    git(tmp_path, "init", "--quiet")
    commit(tmp_path, "before.py")
    commit(tmp_path, selection.CHECKED)
    return tmp_path


def test_a_file_counts_as_changed_until_somebody_notes_a_run(repository):
    commit(repository, "long_test.py")
    commit(repository, "spec/MC.cfg")
    assert changed(repository) == {"long_test.py", "spec/MC.cfg"}
    commit(repository, selection.CHECKED, "a later run")
    (repository / "new.py").touch()
    assert changed(repository) == {"new.py"}


def test_a_copy_without_the_history_is_refused(repository, tmp_path_factory):
    commit(repository, "long_test.py")
    shallow = tmp_path_factory.mktemp("shallow")
    git(shallow, "clone", "--quiet", "--depth", "1", repository.as_uri(), ".")
    for copy in (shallow, tmp_path_factory.mktemp("no-repository")):
        with pytest.raises(SystemExit, match="unshallow"):
            changed(copy)


@pytest.mark.parametrize(
    ("name", "deep", "always"),
    [
        ("tests/integration/test_hits.py::test_x", False, True),
        ("tests/integration/test_hits.py::test_x", True, False),
        ("tests/e2e/test_served.py::test_x", False, False),
        (
            "tests/e2e/test_new_user.py::test_with_a_secret_answers_come_from_the_store_and_then_from_the_disk[wheel]",
            True,
            True,
        ),
    ],
)
def test_a_test_runs_if_it_is_fixed_or_its_file_has_changed(name, deep, always):
    assert conftest.runs(name, deep=deep, changed={"README.md"}) == always
    assert conftest.runs(name, deep=deep, changed={name.partition("::")[0]})


@pytest.mark.parametrize(
    ("file", "selected"),
    [
        ("worker/transfer/loads.py", {"test_chaos.py::test_x", "test_families.py::test_family[granite4]"}),
        (
            "scheduler/lookup/tiers.py",
            {"test_chaos.py::test_x", "test_ssd_tier.py::test_x", "test_families.py::test_family[granite4]"},
        ),
        ("cli/doctor.py", set()),
    ],
)
def test_a_change_of_the_product_selects_the_long_tests_that_cover_it(file, selected):
    long = (
        "test_chaos.py::test_x",
        "test_ssd_tier.py::test_x",
        "test_families.py::test_family[granite4]",
        "test_image.py::test_x",
    )
    assert {
        n for n in long if conftest.runs(f"tests/e2e/{n}", deep=True, changed={f"impl/kvledger/{file}"})
    } == selected


def test_what_the_map_of_long_tests_names_exists():
    for start, parts in selection.COVERS.items():
        file, _, name = start.partition("::")
        assert (ROOT / file).exists()
        assert not name or all(word in (ROOT / file).read_text() for word in re.findall(r"\w+", name))
        assert [part for part in parts if not (ROOT / "impl/kvledger" / part).exists()] == []


def test_the_seed_reaches_hypothesis_and_a_wrong_seed_is_refused(monkeypatch):
    assert hypothesis.core.global_force_seed is not None
    config = SimpleNamespace(option=SimpleNamespace(hypothesis_seed=None))
    monkeypatch.setenv(selection.SEED_VARIABLE, "7")
    conftest.pytest_configure(config)
    assert config.option.hypothesis_seed == "7"
    monkeypatch.setenv(selection.SEED_VARIABLE, "seven")
    with pytest.raises(SystemExit, match="TEST_SEED=seven"):
        selection.seed()


def test_a_model_runs_if_it_is_fixed_or_its_file_has_changed():
    checks = manifest.load()

    def chosen(*files):
        return {check.name for check in checks if main.runs(check, files)}

    assert {"MC", "no-pins"} <= chosen() == chosen("spec/README.md", "impl/kvledger/keys.py")
    assert {"MCLoad"} <= chosen("spec/models/MCLoad.cfg") - chosen()
    assert chosen("spec/counts.json") == {check.name for check in checks if not check.deep}
    assert {"MCLoad", "MCRefineInd_MCHalves"} <= chosen("spec/MooncakeStoreTypes.tla") - chosen(
        "spec/RankTransfers.tla"
    )
    assert {"MCRankLoad", "sum-of-source", "MCRefineInd_MCHalves"} <= chosen("spec/MooncakeStoreInd.tla")
    long = next(check.name for check in checks if check.deep and check.base == check.name)
    assert long in chosen(f"spec/models/{long}.cfg")


def test_every_supported_release_runs_every_time():
    runs = {release: markers for _, release, markers in selection.other_releases(deep=False)}
    (_, installed), (_, beyond) = releases.VLLM
    supported = [f"0.{minor}.0" for minor in range(installed + 1, beyond)]
    assert runs.keys() == {*supported, selection.MOONCAKE}
    assert "main_job" in runs[supported[-1]]
    assert set(" or ".join(runs.values()).split(" or ")) <= conftest.CHOICES.keys()


@pytest.mark.parametrize(
    ("deep", "files", "runs"),
    [(True, set(), True), (False, {"tests/e2e/test_topologies.py"}, True), (False, {"README.md"}, False)],
)
def test_a_long_test_that_needs_the_newest_vllm_runs_there(deep, files, runs):
    markers = {release: markers for _, release, markers in selection.other_releases(deep=deep, changed=files)}
    choices = [conftest.CHOICES[marker] for marker in markers[selection.VLLM[-1]].split(" or ")]
    assert any(conftest.is_in(choice, selection.ON_NEWEST_VLLM) for choice in choices) == runs


def test_what_always_runs_exists() -> None:
    for start in (
        *("".join(pair) for choice in (conftest.FIXED, *conftest.CHOICES.values()) for pair in choice.items()),
    ):
        file, _, name = start.partition("::")
        assert list(ROOT.glob(f"{file}*"))
        assert not name or f"def {re.split(r'[^a-z_]', name)[0]}" in (ROOT / file).read_text(encoding="utf-8")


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
