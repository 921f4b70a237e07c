"""Run the suite on a case with its bug and with its fix, in the environment that the case needs."""

import json
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tests.conformance.environments import CACHE, python_with, variables_with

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
    sides = _run(case)
    before, after = sides["bug"], sides["fixed"]
    return Outcome(
        confirmed=before["has_bug"] and not after["has_bug"],
        found_by={name: broke for name, broke in before["broken"].items() if name not in after["broken"]},
        alarms=after["broken"],
        errors=before["errors"] + after["errors"],
    )


def _run(case):
    python, environment = python_with(case.vllm), variables_with(case.requirements)
    CACHE.mkdir(parents=True, exist_ok=True)
    log = CACHE / f"{case.id}.log"
    with tempfile.TemporaryDirectory() as folder, log.open("w") as output:
        result = Path(folder, "result.json")
        command = [python, "-m", f"{__package__}.side", result, case.id]
        subprocess.run(
            command, env=environment, cwd=folder, stdout=output, stderr=output, timeout=TIMEOUT_S, check=False
        )
        if not result.exists():
            raise RuntimeError(f"{case.id} did not run to its end; see {log}")
        return json.loads(result.read_text())
