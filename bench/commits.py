"""Lets a child process run another commit's side of a benchmark."""

import os
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[1]


def exists(commit: str) -> bool:
    check = ["git", "cat-file", "-e", "--end-of-options", f"{commit}:impl"]
    return subprocess.run(check, cwd=ROOT, capture_output=True, check=False).returncode == 0


def head() -> str | None:
    """The checkout's commit. None without Git's history."""
    if shutil.which("git") is None:
        return None
    done = subprocess.run(
        ["git", "rev-parse", "--short=8", "HEAD"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    return done.stdout.strip() or None


def unpack(commit: str, folder: Path) -> None:
    """All files of the commit. It needs its own benchmarks and helpers, because these import internal names."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, check=True)


def variables(folder: Path = ROOT) -> dict[str, str]:
    """The environment of a child that runs the kvledger in `folder`. `--mooncake` selects its release by `PYTHONPATH`."""
    inherited = [Path(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    paths = dict.fromkeys([folder / "impl", folder, folder / "conformance", *inherited])
    return {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, paths)), "PYTHONSAFEPATH": "1"}
