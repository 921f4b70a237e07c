import contextlib

import pytest

from kvledger.scheduler.request_log import requests
from tests.support.limits import HANG_S
from tests.support.recorded_fleet import RecordedFleet


@pytest.fixture
def fleets(tmp_path_factory, monkeypatch):
    monkeypatch.setattr(requests, "WRITE_EVERY_S", 2 * HANG_S)  # so the same requests get a fork in each run
    with contextlib.ExitStack() as exits:

        def make(**options):
            fleet = RecordedFleet(tmp_path_factory.mktemp("records"), **options)
            return exits.enter_context(contextlib.closing(fleet))

        yield make
