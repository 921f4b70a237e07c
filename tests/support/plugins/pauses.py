"""Stops a test's whole process once, as a busy host or a garbage collector may. Usage: `-p tests.support.plugins.pauses`."""

import random
import threading
from collections.abc import Iterator

import pytest

from scripts.selection import seed
from tests.support.pauses import pause

PAUSE_S = 2.5
"""Longer than the default `lookup_timeout_s`."""
LATEST_S = 1.0
"""The pause begins within this time, so most of the fast unit tests end before it."""


@pytest.fixture(autouse=True)
def _pause(request: pytest.FixtureRequest) -> Iterator[None]:
    delay_s = random.Random(f"{seed()} {request.node.nodeid}").uniform(0, LATEST_S)
    timer = threading.Timer(delay_s, pause, [PAUSE_S])
    timer.start()
    yield
    timer.cancel()
    timer.join()
