"""The compute fence: it is waited for, and a device that hangs does not keep the thread."""

from types import SimpleNamespace

import pytest
import torch

from kvledger.worker.fence import Fence, FenceTimeoutError, record_fence
from tests.support.limits import HANG_S


def test_that_the_device_never_passes_is_an_error_in_time():
    with pytest.raises(FenceTimeoutError, match=r"0\.05 s .*transfer_timeout_s"):
        Fence(SimpleNamespace(query=lambda: False)).wait(0.05)


def test_is_waited_for_until_the_device_has_passed_it():
    passed = [False] * 5 + [True]  # what `query` of a `torch.cuda.Event` says
    Fence(SimpleNamespace(query=lambda: passed.pop(0))).wait(HANG_S)
    assert passed == []


def test_without_an_event_there_is_nothing_to_wait_for():
    Fence(None).wait(0.0)


@pytest.mark.parametrize("kind", ["cuda", "xpu"])
def test_every_accelerator_has_a_fence_behind_its_compute_stream(kind, monkeypatch):
    device, recorded = torch.device(kind, 1), list[object]()
    busy = SimpleNamespace(record=recorded.append, query=lambda: False)
    monkeypatch.setattr(f"torch.{kind}.Event", lambda: busy)
    monkeypatch.setattr(f"torch.{kind}.current_stream", lambda of: ("stream", of))
    with pytest.raises(FenceTimeoutError):
        record_fence(device).wait(0.0)
    assert recorded == [("stream", device)]
