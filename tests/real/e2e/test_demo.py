"""The main job on real parts: real vLLM, a real model, a real Mooncake store, as a person runs it."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.demos import BOUND_S, assert_all_holds, run_demo

pytestmark = pytest.mark.usefixtures("forked_engines")

SLOW_STORE_MS = "1000"


@pytest.fixture(scope="session")
def references(tmp_path_factory: pytest.TempPathFactory, worker_id: str) -> Path:
    """The engine without connector need not serve the same prompts again for each test, nor for each test process."""
    own = tmp_path_factory.getbasetemp()
    return (own if worker_id == "master" else own.parent) / "references"


@pytest.fixture
def traces(tmp_path: Path) -> Path:
    """Where the engines of one test record their protocol events."""
    return tmp_path / "traces"


def assert_behaviours_of_the_model(traces: Path, engines: int) -> None:
    """TLC on what the engines of a run recorded: the model says what this code does, on real parts."""
    recordings = sorted(traces.glob("*.jsonl"))
    assert len(recordings) == engines
    check = [sys.executable, "-m", "conformance.event_traces.check", *map(str, recordings)]
    run = subprocess.run(check, check=False, capture_output=True, text=True, timeout=BOUND_S)
    assert run.returncode == 0, run.stdout + run.stderr
    assert run.stdout.count("accepted") == engines


@pytest.mark.needs_newest_vllm
@pytest.mark.main_job
def test_main_job_on_two_ranks_and_then_on_one(tmp_path: Path, references: Path, traces: Path) -> None:
    code, values, output = run_demo(tmp_path, references, "--trace", str(traces), "--tp", "2", "--warm-tp", "1")
    assert_all_holds(code, values, output)
    assert (values["single_prompt"]["prompt_tokens"], values["single_prompt"]["hit_tokens"]) == (1000, 992)
    assert "992 tokens from the store" in output
    assert_behaviours_of_the_model(traces, engines=2)  # cold and warm


def test_killed_master_costs_hits_and_nothing_else(tmp_path: Path, references: Path, traces: Path) -> None:
    code, values, output = run_demo(tmp_path, references, "--trace", str(traces), "--kill-master")
    assert values, output
    assert values["faults"] == [], output
    assert code == 0, output
    assert values["store_killed"] is True
    assert values["outputs_equal"] is True
    assert values["requests_failed"] == 0
    assert values["blocks_pinned_at_end"] == 0
    assert values["engines_idle"] is True
    assert_behaviours_of_the_model(traces, engines=1)


def test_hits_survive_an_upgrade_and_a_kept_prefix_survives_a_flood(tmp_path: Path, references: Path) -> None:
    code, _, output = run_demo(tmp_path, references, "--upgrade")
    assert code == 0, output
    hits = re.findall(r"prompt (\w).* (\d+) tokens from the store", output)
    assert " ".join(map("".join, hits)) == "A0 B0 A128 A128 B0 C0 D0 D128 C128 D0"


def test_prefill_and_decode_in_two_engines_under_multi_connector(tmp_path: Path, references: Path) -> None:
    code, _, output = run_demo(tmp_path, references, "--prefill-decode")
    assert code == 0, output
    given = re.findall(r"prefill: +(\d+) tokens from the store +decode: +(\d+) tokens handed over", output)
    assert [(int(stored) > 0, int(handed) > 0) for stored, handed in given] == [
        (False, True),
        (True, True),
        (True, True),
    ]


def test_the_audit_sees_pins_released_early(tmp_path: Path, references: Path) -> None:
    """The negative control: the same job on a connector that lets go of its pins at once must fail the audit.

    The store reads the blocks themselves (staged, they would be copied before anybody reuses them), and so late that they
    are reused by then; the good connector is right with it, too."""
    slow = ["--cold-only", "--transfer-mode", "direct", "--store-delay", SLOW_STORE_MS]
    _, values, output = run_demo(tmp_path, references, *slow)
    assert values, output
    assert [fault for fault in values["faults"] if "no preemption" not in fault] == [], output  # pins make vLLM wait
    assert values["objects_audited"] > 0

    twin = "tests.formal.twins.early_release:EarlyReleaseConnector"
    code, values, output = run_demo(tmp_path, references, *slow, "--connector", twin)
    assert values, output
    assert values["objects_poisoned"] > 0, output
    assert code == 1, output
