"""The demo as a person runs it, and what every good run must show."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent.parent
BOUND_S = 900


def run_demo(folder: Path, references: Path, *arguments: str, **environment: str) -> tuple[int, dict[str, Any], str]:
    """Exit code, figures and all output of one quick run."""
    figures = folder / "figures.json"
    run = subprocess.run(
        [sys.executable, "-m", "demo", "--quick", "--json", str(figures), "--reference", str(references), *arguments],
        check=False,
        cwd=ROOT,
        env={**os.environ, **environment},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=BOUND_S,
    )
    values = json.loads(figures.read_text()) if figures.exists() else {}
    return run.returncode, values, run.stdout


def assert_all_holds(code: int, values: dict[str, Any], output: str) -> None:
    """What every good run must show, whatever its options."""
    assert values, output
    assert values["faults"] == [], output
    assert code == 0, output
    assert output.endswith("\nall of it holds\n"), output
    assert values["outputs_equal"] is True
    assert values["objects_audited"] > 0
    assert values["objects_poisoned"] == 0
    assert values["blocks_pinned_at_end"] == 0
    assert values["blocks_pinned_max"] > 0
    assert values["hit_tokens"] > 0
    assert values["preemptions"] > 0
    assert values["store_jobs"]["done"] > 0
    assert values["load_jobs"]["done"] > 0
    assert values["ttft_cold_s"] > 0
    assert values["ttft_warm_s"] > 0
