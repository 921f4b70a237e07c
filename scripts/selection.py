"""Which tests run when. `tests/checks.toml` has the lists, and `scripts/passed.py` keeps the record of the long checks."""

import functools
import os
import re
import subprocess
import tomllib
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any

from scripts import inputs as rule
from scripts.passed import ROOT, is_among

CHECKS: dict[str, Any] = tomllib.loads((ROOT / "tests" / "checks.toml").read_text(encoding="utf-8"))

VLLM = ("0.32.0", "0.33.0", "0.34.0", "0.35.0", "0.36.0")
"""The tested releases, oldest first. The oldest is in .venv."""
MOONCAKE = "0.3.14"
"""The tested release beside the release in .venv."""
SEED_VARIABLE = "TEST_SEED"


def seed() -> int:
    """Of all generated tests and simulations: 0, unless `--deep` has drawn a seed or somebody repeats a failure."""
    text = os.environ.get(SEED_VARIABLE) or "0"
    if not (text.isascii() and text.isdigit()):
        raise SystemExit(f"error: {SEED_VARIABLE}={text} is no seed; give a whole number from 0 on, or unset it")
    return int(text)


@functools.cache
def _pattern(start: str) -> re.Pattern[str]:
    return re.compile(re.escape(start).replace(r"\*", ".*").replace(r"\$", "$"))


def is_in(starts: Iterable[str], test: str) -> bool:
    """Whether the name of a test begins with one of these texts, in which `*` is anything, and `$` the end."""
    return any(_pattern(start).match(test) for start in starts)


def paths(names: Iterable[str]) -> list[str]:
    """The files and folders that a list of `checks.toml` names, with those of the sets that it names."""
    found = []
    for name in names:
        if name in CHECKS["sets"]:
            found += paths(CHECKS["sets"][name])
        else:
            found.append(name)
    return found


def is_long(test: str, *, deep: bool) -> bool:
    """Whether CI runs a test only when the test is due. `deep`: the test has that marker."""
    return (deep or is_in(CHECKS["long"], test)) and not is_in(CHECKS["always"], test)


def inputs(test: str) -> list[str]:
    """The files and folders whose change makes a long test due."""
    parts = rule.of([_file(test), *_listed(test, CHECKS["also_reads"])])
    if about := _listed(test, CHECKS["only_about"]):
        return [part for part in parts if part != rule.PRODUCT] + [f"{rule.PRODUCT}kvledger/{name}" for name in about]
    return parts


def files_with(marker: str) -> list[str]:
    """The files and folders that have tests with this marker of `checks.toml`."""
    found = []
    for start in map(_file, CHECKS["markers"][marker]):
        matches = [ROOT / start] if start.endswith("/") else ROOT.glob(f"{start}*")
        found += [path.relative_to(ROOT).as_posix() for path in matches]
    return found


def is_concerned(test: str, changed: Collection[str]) -> bool:
    """Whether `./dev test --changed` runs a short test."""
    parts = [_file(test), *paths(_listed(test, CHECKS["concerned_by"]))]
    return any(is_among(file, parts) for file in changed)


def _file(test: str) -> str:
    return test.partition("::")[0]


def _listed(test: str, table: dict[str, list[str]]) -> list[str]:
    return [name for start, names in table.items() if is_in([start], test) for name in names]


def default_base(root: Path = ROOT) -> str:
    """The commit that a change is compared with: the last pushed commit, else the last commit or its parent."""
    pushed = _git(root, "merge-base", "HEAD", "@{upstream}", check=False)
    if pushed:
        return pushed[0]
    return "HEAD" if changed_files("HEAD", root) else "HEAD~1"


def changed_files(base: str, root: Path = ROOT) -> frozenset[str]:
    """The files that differ from a commit, committed or not.

    Raises:
        SystemExit: git does not know the commit.
    """
    try:
        changed = _git(root, "diff", "--name-only", "--no-renames", "--end-of-options", base, "--")
        new = _git(root, "ls-files", "--others", "--exclude-standard")
    except (OSError, subprocess.SubprocessError) as error:
        raise SystemExit(
            f"error: --changed {base}: git finds no such commit in {root}; name a commit or a branch, such as HEAD~3"
        ) from error
    return frozenset(changed + new) - {".ci/passed"}


def _git(root: Path, *arguments: str, check: bool = True) -> list[str]:
    command = ["git", "-C", str(root), "-c", "core.quotePath=off", *arguments]
    return subprocess.run(command, check=check, capture_output=True, text=True, timeout=60).stdout.splitlines()
