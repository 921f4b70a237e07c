"""A real engine on conda-forge's Python 3.12, whose standard library lacks several system calls (`runtime/syscalls.py`)."""

import json
import os
import subprocess

import pytest

from harness.model import default_model
from harness.serving import NAME, free_port, running
from kvledger.observe import metrics
from tests.support.demos import BOUND_S, ROOT
from tests.support.programs import INSTALL_S, conda_python

pytestmark = [
    pytest.mark.covers("impl/kvledger/runtime/syscalls.py", "scripts/conda_python.sh"),
    pytest.mark.timeout(INSTALL_S + 4 * BOUND_S),
]

PROMPT_TOKENS = 320
"""The whole blocks of the README's request."""


@pytest.fixture(scope="module")
def python():
    found = conda_python()
    lacks_calls = "import os, sys; sys.exit(hasattr(os, 'memfd_create') or hasattr(os, 'pidfd_open'))"
    if subprocess.run([found, "-c", lacks_calls], check=False, timeout=BOUND_S).returncode:
        pytest.fail("conda-forge's Python has these calls now; name an older build in scripts/conda_python.sh")
    return found


@pytest.fixture
def variables(environment):
    return environment | {
        "KVLEDGER_GLOBAL_SEGMENT_SIZE": "256MiB",
        "PYTHONPATH": "",  # `--mooncake` puts packages for another Python there
        "PYTHONDONTWRITEBYTECODE": "",  # or each process would compile vLLM again
    }


def output_of(command, variables):
    ended = subprocess.run(
        command, env=os.environ | variables, check=False, capture_output=True, text=True, timeout=BOUND_S
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


def bytes_of(scraped, metric, operation):
    series = scraped.get(metric.full_name, {})
    return sum(value for labels, value in series.items() if ("operation", operation) in labels)


def serve_and_ask(python, model, log, variables):
    """The answer of a new server to the README's request, and the server's metrics."""
    port, request = free_port(), json.loads((ROOT / "docs/first-request.json").read_text())
    command = [python, "-m", "kvledger", "serve", model, "--enforce-eager", "--block-size", "32", "--dtype", "float32"]
    command += ["--host", "127.0.0.1", "--port", str(port), "--served-model-name", NAME]
    with running(command, port, log, **variables) as served:
        answer = served.complete(**request)
        served.await_idle()
        return answer, served.scrape()


def test_a_restarted_server_hits_through_shared_memory(python, variables, tmp_path):
    model = str(default_model(1))
    output_of([python, "-m", "kvledger", "doctor", model], variables)

    answer, first = serve_and_ask(python, model, tmp_path / "first.log", variables)
    again, second = serve_and_ask(python, model, tmp_path / "second.log", variables)
    assert again == answer
    assert sum(second["vllm:external_prefix_cache_hits_total"].values()) == PROMPT_TOKENS
    assert bytes_of(first, metrics.SHARED_BYTES, "put") == bytes_of(first, metrics.BYTES, "put") > 0
    assert bytes_of(second, metrics.SHARED_BYTES, "get") == bytes_of(second, metrics.BYTES, "get") > 0


def test_plan_works_without_a_temporary_directory(python, variables, tmp_path):
    """As in a container with a read-only root. The requests then wait in a memory file."""
    request = {"input_length": 1024, "output_length": 1, "hash_ids": [1, 2]}
    trace = tmp_path / "trace.jsonl"
    trace.write_text("".join(json.dumps(request | {"timestamp": 1000 * second}) + "\n" for second in range(2)))
    missing = str(tmp_path / "missing")
    program = f"import tempfile; tempfile.tempdir = {missing!r}; from kvledger.cli.app import main; main()"
    assert "2 requests" in output_of([python, "-c", program, "plan", str(trace), "--model", "Llama 70B"], variables)
