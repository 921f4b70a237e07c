"""What CI runs after a landing: all that the landing touches, and in a few landings everything."""

import ast
import os
import re
import subprocess
from pathlib import Path

import pytest

from conformance.model import main, manifest
from kvledger import releases
from scripts import selection
from scripts.selection import DAY_S, PARTS, Landing
from tests import conftest

ROOT = Path(__file__).resolve().parents[2]
TOURS = "tests/refinement/test_tours.py"
NOTHING: frozenset[str] = frozenset()
NOON = 1_800_000_000


def git(folder: Path, *arguments: str, at: int = NOON) -> None:
    who = {f"GIT_{role}_{fact}": "x@example.org" for role in ("AUTHOR", "COMMITTER") for fact in ("NAME", "EMAIL")}
    when = {"GIT_AUTHOR_DATE": f"{at} +0000", "GIT_COMMITTER_DATE": f"{at} +0000"}
    subprocess.run(["git", "-C", str(folder), *arguments], check=True, env={**os.environ, **who, **when}, timeout=60)


def land(folder: Path, file: str, *, at: int, commits: int = 1) -> None:
    """Some commits in a row, minutes apart."""
    for number in range(commits):
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        (folder / file).write_text(f"{at} {number}")
        git(folder, "add", ".")
        git(folder, "commit", "--quiet", "--message", "x", at=at + number * 600)


@pytest.fixture
def repository(tmp_path: Path) -> Path:
    """One landing, a week ago."""
    git(tmp_path, "init", "--quiet")
    land(tmp_path, "spec/MC.tla", at=NOON - 7 * DAY_S)
    return tmp_path


def test_landings_in_a_row_check_everything_however_many_commits_they_have(repository: Path) -> None:
    after = []
    for number, commits in zip(range(PARTS), (5, 1, 10, 5, 2, 3, 5, 1), strict=False):
        land(repository, "a.py", at=NOON + number * DAY_S // 2, commits=commits)
        after.append(selection.landing(repository))
    deep = [f"tests/e2e/test_families.py::test_family[{number}]" for number in range(50)]
    assert [name for name in deep if not any(conftest.runs(name, deep=True, after=one) for one in after)] == []
    checks = manifest.load()
    assert [c.name for c in checks if not any(main.runs(c, one, states=10**6) for one in after)] == []
    assert not all(conftest.runs(name, deep=True, after=after[0]) for name in deep)


def test_all_commits_of_a_landing_are_seen_and_what_is_not_committed(repository: Path) -> None:
    land(repository, "impl/kvledger/protocol/ledger.py", at=NOON)
    land(repository, "docs/limits.md", at=NOON + 3600)
    (repository / "new.py").touch()
    assert selection.landing(repository).changed == frozenset(
        {"impl/kvledger/protocol/ledger.py", "docs/limits.md", "new.py"}
    )


def test_without_a_history_everything_counts_as_changed(repository: Path, tmp_path_factory) -> None:
    land(repository, "docs/limits.md", at=NOON)
    assert not selection.landing(repository).touches(TOURS)
    shallow = tmp_path_factory.mktemp("shallow")
    git(shallow, "clone", "--quiet", "--depth", "1", repository.as_uri(), ".")
    for copy in (shallow, tmp_path_factory.mktemp("no-repository")):
        assert selection.landing(copy).changed is None
        assert selection.landing(copy).touches(TOURS)


@pytest.mark.parametrize(
    ("changed", "checks", "touched"),
    [
        ("impl/kvledger/protocol/ledger.py", TOURS, True),
        ("impl/kvledger/protocol/ledger.py", "tests/proof/test_prove.py", False),
        ("impl/kvledger/protocol/ledger.py", "spec/", False),
        ("spec/MooncakeStore.tla", TOURS, True),
        ("spec/MooncakeStore.tla", "tests/proof/test_prove.py", False),
        ("spec/MooncakeStoreInd.tla", "tests/proof/test_prove.py", True),
        ("spec/MooncakeStore.tla", "spec/", True),
        ("docs/limits.md", TOURS, False),
        ("docs/limits.md", "tests/tools/test_references.py", True),
        ("pyproject.toml", "tests/proof/test_prove.py", True),
        ("a-new-folder/file.txt", TOURS, True),
    ],
)
def test_what_a_change_touches(changed: str, checks: str, touched: bool) -> None:
    assert Landing(0, frozenset({changed})).touches(checks) == touched


def test_some_tests_run_after_every_landing() -> None:
    names = (
        "tests/unit/protocol/test_ledger.py::test_x",
        "tests/integration/test_contract.py::test_x",
    )
    for number in range(PARTS):
        assert all(conftest.runs(name, deep=False, after=Landing(number, NOTHING)) for name in names)
        assert any(main.runs(c, Landing(number, NOTHING), states=10**6) for c in manifest.load() if c.name == "MC")


def test_the_newest_releases_run_always_and_every_supported_vllm_in_turn() -> None:
    landings = [{run[1]: run[2] for run in selection.other_releases(Landing(n, NOTHING))} for n in range(PARTS)]
    (_, installed), (_, beyond) = releases.VLLM
    supported = [f"0.{minor}.0" for minor in range(installed + 1, beyond)]
    assert (
        set().union(*landings) == {run[1] for run in selection.other_releases(None)} == {*supported, selection.MOONCAKE}
    )
    for runs in landings:
        assert len(runs) == 3
        assert "main_job" in runs[supported[-1]]
        assert set(" or ".join(runs.values()).split(" or ")) <= conftest.CHOICES.keys()


def test_what_always_runs_exists() -> None:
    for start in (
        *conftest.ALWAYS,
        *("".join(pair) for choice in conftest.CHOICES.values() for pair in choice.items()),
    ):
        file, _, name = start.partition("::")
        assert list(ROOT.glob(f"{file}*"))
        assert not name or f"def {re.split(r'[^a-z_]', name)[0]}" in (ROOT / file).read_text(encoding="utf-8")


def test_the_proof_is_about_one_file() -> None:
    (extended,) = re.findall(r"^EXTENDS (.+)", (ROOT / "spec/MooncakeStoreInd.tla").read_text(encoding="utf-8"), re.M)
    assert not {f"{name}.tla" for name in extended.split(", ")} & {file.name for file in (ROOT / "spec").rglob("*.tla")}


@pytest.mark.parametrize("start", ["spec/", "tests/proof/"])
def test_a_check_that_needs_little_imports_nothing_else(start: str) -> None:
    """Else a change of that would be missed."""
    allowed = (*selection.NEEDS[start], *selection.ABOUT_ALL)
    own = {path.name for path in ROOT.iterdir() if path.is_dir()} | {"kvledger", "kvledger_conformance"}
    for file in (file for folder in selection.NEEDS[start] for file in (ROOT / folder).rglob("*.py")):
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom) and node.module and node.module.partition(".")[0] in own:
                imported = [f"{node.module}.{alias.name}".replace(".", "/") + "/" for alias in node.names]
                assert all(name.startswith(allowed) for name in imported), (file, imported)
