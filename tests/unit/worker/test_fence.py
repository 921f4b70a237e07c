"""The compute fence: it is waited for, and a device that hangs does not keep the thread."""

from types import SimpleNamespace

import pytest

from kvledger.worker.fence import Fence, FenceTimeoutError


def test_that_the_device_never_passes_is_an_error_in_time():
    with pytest.raises(FenceTimeoutError, match=r"0\.05 s .*transfer_timeout_s"):
        Fence(SimpleNamespace(query=lambda: False)).wait(0.05)


def test_is_waited_for_until_the_device_has_passed_it():
    passed = [False] * 5 + [True]  # what `query` of a `torch.cuda.Event` says
    Fence(SimpleNamespace(query=lambda: passed.pop(0))).wait(30)
    assert passed == []


def test_without_an_event_there_is_nothing_to_wait_for():
    Fence(None).wait(0.0)
