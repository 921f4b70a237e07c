"""The README's first steps with the vLLM of this environment: check, serve, ask, stop, serve again, and have a hit."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from demo.model import default_model
from demo.serving import NAME, free_port, running
from kvledger.observe import metrics
from tests.support.demos import BOUND_S, ONE_THREAD_PER_RANK, ROOT

KVLEDGER = [sys.executable, "-m", "kvledger"]


@pytest.fixture
def environment(tmp_path: Path) -> Iterator[dict[str, str]]:
    """Variables for a local store that only this test uses."""
    values = ONE_THREAD_PER_RANK | {
        "KVLEDGER_EMBEDDED_DIR": str(tmp_path / "store"),
        "KVLEDGER_GLOBAL_SEGMENT_SIZE": str(256 << 20),
        "VLLM_HOST_IP": "127.0.0.1",
        "HF_HUB_OFFLINE": "1",
    }
    yield values
    subprocess.run([*KVLEDGER, "store", "stop"], env=os.environ | values, check=False, timeout=60)


def serve_and_ask(model: str, log: Path, environment: dict[str, str]) -> tuple[str, float]:
    """The answer of a new server to the README's request, and how many tokens came from the store."""
    port, request = free_port(), json.loads((ROOT / "docs/first-request.json").read_text())
    command = [*KVLEDGER, "serve", model, "--enforce-eager", "--block-size", "32", "--dtype", "float32"]
    command += ["--host", "127.0.0.1", "--port", str(port), "--served-model-name", NAME]
    with running(command, port, log, **environment) as served:
        answer = served.complete(**request)
        scraped = served.scrape()
        hits = sum(scraped["vllm:external_prefix_cache_hits_total"].values())
        moved, shared = (
            sum(value for labels, value in scraped.get(metric.full_name, {}).items() if ("operation", "get") in labels)
            for metric in (metrics.BYTES, metrics.SHARED_BYTES)
        )
        assert (shared, bool(shared)) == (moved, bool(hits)), "no byte of a hit crosses a socket"
        return answer, hits


def test_a_restarted_server_finds_the_prompt_in_the_store(tmp_path: Path, environment: dict[str, str]) -> None:
    model = str(default_model(1))
    subprocess.run([*KVLEDGER, "doctor", model], env=os.environ | environment, check=True, timeout=BOUND_S)

    answer, hits = serve_and_ask(model, tmp_path / "first.log", environment)
    assert answer
    assert hits == 0
    assert serve_and_ask(model, tmp_path / "second.log", environment) == (answer, 320)
