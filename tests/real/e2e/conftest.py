"""What the tests with real engines share."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.model import default_model
from harness.plan import ONE_THREAD_PER_RANK
from tests.support import warm


@pytest.fixture(scope="module")
def forked_engines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """The engines of this file are forked from the warm process, whichever command starts them."""
    default_model(1)  # a download must come before HF_HUB_OFFLINE
    with pytest.MonkeyPatch.context() as patch:
        for name, value in warm.forking(tmp_path_factory.getbasetemp()).items():
            patch.setenv(name, value)
        patch.syspath_prepend(warm.STAND_IN)  # some helpers make PYTHONPATH from `sys.path`
        yield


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
