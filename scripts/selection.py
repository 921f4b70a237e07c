"""Which tests run when. `tests/checks.toml` has the lists."""

import functools
import os
import re
import subprocess
import tomllib
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
CHECKS: dict[str, Any] = tomllib.loads((ROOT / "tests" / "checks.toml").read_text(encoding="utf-8"))

VLLM = ("0.32.0", "0.33.0", "0.34.0", "0.35.0", "0.36.0")
"""The tested releases, oldest first. The oldest is in .venv."""
MOONCAKE = "0.3.14"
"""The tested release beside the release in .venv."""
PREVIOUS = "1175ceb7"
"""The commit of kvledger's previous release."""
SEED_VARIABLE = "TEST_SEED"
DUE_NOTE = "--due now runs what your change concerns, as --changed does, because nothing records passed checks"


def seed() -> int:
    """Of all generated tests and simulations: 0, unless a nightly run has drawn a seed or somebody repeats a failure."""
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


def is_long(test: str, *, deep: bool) -> bool:
    """Whether `.ci/run` leaves a test out. `deep`: the test has that marker."""
    return (deep or is_in(CHECKS["long"], test)) and not is_in(CHECKS["always"], test)


def is_concerned(test: str, changed: Collection[str], *, is_long: bool) -> bool:
    """Whether `./dev test --changed` runs a test."""
    rules = [*CHECKS["all_concerned_by"].items(), *(() if is_long else CHECKS["short_concerned_by"].items())]
    paths = tuple(path for start, paths in rules if is_in([start], test) for path in paths)
    return test.partition("::")[0] in changed or any(file.startswith(paths) for file in changed)


def commit(root: Path = ROOT) -> str:
    """The checked-out commit. `-dirty` follows if a file differs from it, or if there is no repository."""
    try:
        return _git(root, "rev-parse", "HEAD")[0] + ("-dirty" if _git(root, "status", "--porcelain") else "")
    except (OSError, subprocess.SubprocessError):
        return "unknown-dirty"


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
    return frozenset(changed + new)


def _git(root: Path, *arguments: str, check: bool = True) -> list[str]:
    command = ["git", "-C", str(root), "-c", "core.quotePath=off", *arguments]
    return subprocess.run(command, check=check, capture_output=True, text=True, timeout=60).stdout.splitlines()
