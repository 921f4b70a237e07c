"""Lets a child process run this checkout's benchmarks with the kvledger of another commit."""

import os
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[1]
EARLIER_NAMES = {
    "runtime.clock": "clock",
    "runtime.faults": "faults",
    "disk.tier": "disk.folder",
    "scheduler.record.format": "sizing.format",
    **{
        f"analysis.sizing.{name}": f"sizing.{name}"
        for name in ("fleet", "period", "reading", "routing", "trace", "traffic")
    },
}
"""The modules that today's benchmarks and tests import, with the names that they had up to 0.8.0."""
FORWARD = """\
import sys

import kvledger.{earlier} as earlier

if hasattr(earlier, "Folder"):
    earlier.DiskTier = earlier.Folder
sys.modules[__name__] = earlier
"""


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
    """The commit brings its own harness, which imports modules that later commits may have moved."""
    archive = subprocess.run(["git", "archive", commit, "impl", "harness"], cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, check=True)
    add_todays_names(folder)


def add_todays_names(folder: Path) -> None:
    """Let today's code import the modules of the kvledger in `folder` that have moved since."""
    for today, earlier in EARLIER_NAMES.items():
        path = folder.joinpath("impl", "kvledger", *today.split(".")).with_suffix(".py")
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(FORWARD.format(earlier=earlier), encoding="utf-8")


def variables(folder: Path = ROOT) -> dict[str, str]:
    """The environment of a child that runs the kvledger in `folder`. `--mooncake` selects its release by `PYTHONPATH`."""
    inherited = [Path(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    paths = dict.fromkeys([folder / "impl", folder, ROOT, ROOT / "conformance", *inherited])
    return {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, paths)), "PYTHONSAFEPATH": "1"}
