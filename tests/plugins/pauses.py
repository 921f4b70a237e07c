"""Stops a test's whole process once, as a busy host or a garbage collector may. Usage: `-p tests.plugins.pauses`."""

import os
import random
import subprocess
import threading
from collections.abc import Iterator

import pytest

from scripts.selection import seed

PAUSE_S = 2.5
"""Longer than the default `lookup_timeout_s`."""
LATEST_S = 1.0
"""The pause begins within this time, so most of the fast unit tests end before it."""


@pytest.fixture(autouse=True)
def _pause(request: pytest.FixtureRequest) -> Iterator[None]:
    delay_s = random.Random(f"{seed()} {request.node.nodeid}").uniform(0, LATEST_S)
    command = ["/bin/sh", "-c", f"kill -STOP {os.getpid()}; sleep {PAUSE_S}; kill -CONT {os.getpid()}"]
    timer = threading.Timer(delay_s, subprocess.run, [command], {"check": True, "env": {"PATH": os.defpath}})
    timer.start()
    yield
    timer.cancel()
    timer.join()
