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
    by_scenario: dict[str, str]
    by_machine: dict[str, str]
    """The first finding with the bug whose script breaks nothing with the fix; empty if there is none."""
    scenarios_s: float
    machines_s: float
    """Until that finding, or to the end."""
    errors: list[str]

    @property
    def is_found(self):
        return bool(self.by_scenario or self.by_machine)

    @property
    def seconds(self):
        """Of a default run, in which the machines follow the scenarios."""
        return self.scenarios_s + (0 if self.by_scenario else self.machines_s)


def measure(case):
    sides = _run(case)
    scenarios, machines = sides["scenarios"], sides["machines"]
    return Outcome(
        confirmed=scenarios["has_bug"] and not sides["fixed_has_bug"],
        by_scenario=scenarios["found"],
        by_machine=machines["found"],
        scenarios_s=scenarios["seconds"],
        machines_s=machines["seconds"],
        errors=scenarios["errors"] + machines["errors"],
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
