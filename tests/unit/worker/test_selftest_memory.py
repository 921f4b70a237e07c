"""A call of the self-test that hangs may still move bytes, so its memory must outlive the failed start."""

import gc
import threading
import weakref
from unittest.mock import MagicMock

import pytest

from kvledger.errors import StoreError
from kvledger.worker.selftest import _RoundTrip


def test_a_call_that_hangs_keeps_the_owner_of_its_memory_alive():
    returns = threading.Event()
    trip = _RoundTrip(MagicMock(), MagicMock(), "tcp", deadline=0.0, note=MagicMock())
    owner = weakref.ref(trip)
    try:
        with pytest.raises(StoreError, match="no answer in time"):
            trip._call("get", lambda: [returns.wait(120)])
        del trip
        gc.collect()
        assert owner() is not None
    finally:
        returns.set()
