"""What the tests of `kvledger serve` share."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.demos import ONE_THREAD_PER_RANK


@pytest.fixture
def environment(tmp_path: Path) -> Iterator[dict[str, str]]:
    """Variables for a local store that only this test uses."""
    values = ONE_THREAD_PER_RANK | {
        "KVLEDGER_EMBEDDED_DIR": str(tmp_path / "store"),
        "VLLM_HOST_IP": "127.0.0.1",
        "GLOO_SOCKET_IFNAME": "lo",
        "HF_HUB_OFFLINE": "1",
        "VLLM_LOGGING_LEVEL": "INFO",  # the test engine of other tests sets CRITICAL when it is imported
    }
    yield values
    stop = [sys.executable, "-m", "kvledger", "store", "stop"]
    subprocess.run(stop, env=os.environ | values, check=False, timeout=60)
