"""Run the suite on a case with its bug and with its fix, each in the environment that it needs."""

import hashlib
import json
import os
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from kvledger_conformance.suite import overlay, venvs

ROOT = Path(__file__).parents[3]
CACHE = ROOT / ".cache" / "past-bugs"
TIMEOUT_S = 1200


@dataclass(frozen=True)
class Outcome:
    confirmed: bool
    """Whether the case's own check sees the bug before the fix, and not after it."""
    found_by: dict[str, str]
    """The scenarios that break a property with the bug, and nothing with the fix."""
    alarms: dict[str, str]
    """The scenarios that break a property with the fix, too."""
    errors: list[str]


def measure(case):
    bug, fixed = f"{case.id}:bug", f"{case.id}:fixed"
    if case.releases:
        sides = _run(case, case.packages(fixed=False), bug) | _run(case, case.packages(fixed=True), fixed)
    else:
        sides = _run(case, case.requirements, fixed, bug)
    before, after = sides[bug], sides[fixed]
    return Outcome(
        confirmed=before["has_bug"] and not after["has_bug"],
        found_by={name: broke for name, broke in before["broken"].items() if name not in after["broken"]},
        alarms=after["broken"],
        errors=before["errors"] + after["errors"],
    )


def _run(case, packages, *sides):
    python = _python(case.vllm)
    paths = [*(_installed(one) for one in packages), *venvs.own_paths(), ROOT]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, paths)), "PYTHONHASHSEED": "0"}
    CACHE.mkdir(parents=True, exist_ok=True)
    log = CACHE / f"{sides[0].replace(':', '-') if case.releases else case.id}.log"
    with tempfile.TemporaryDirectory() as folder, log.open("w") as output:
        result = Path(folder, "result.json")
        command = [python, "-m", f"{__package__}.side", result, *sides]
        subprocess.run(
            command, env=environment, cwd=folder, stdout=output, stderr=output, timeout=TIMEOUT_S, check=False
        )
        if not result.exists():
            raise RuntimeError(f"{case.id} did not run to its end; see {log}")
        return json.loads(result.read_text())


def _python(release):
    if release == overlay.BASE and overlay.has_base():
        return Path(sys.executable)
    return overlay.python_for(release, venvs.default_root())


def _installed(requirement):
    """A folder with only this package."""
    folder = CACHE / hashlib.sha256(requirement.encode()).hexdigest()[:12]
    with venvs.locked(CACHE):
        if not folder.exists() and not venvs.pip(
            Path(sys.executable), "install", "--no-deps", "--target", str(folder), requirement
        ):
            raise RuntimeError(f"pip could not install {requirement}")
    return folder
