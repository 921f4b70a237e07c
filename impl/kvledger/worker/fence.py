"""Fences: a save reads its blocks only after their forward, and a load writes its blocks only after their last use.

On an accelerator a fence is an event on the compute stream. An event on a copy's own stream would order nothing.
On a CPU all earlier work has ended when the fence is recorded.
"""

import time
from collections.abc import Callable
from typing import Any

import torch

from kvledger.protocol import Job, Kind, StepPlan
from kvledger.runtime.clock import running_time

__all__ = ["Fence"]

_FIRST_PAUSE_S = 50e-6
_LONGEST_PAUSE_S = 1e-3


class FenceTimeoutError(RuntimeError):
    """The GPU has not got as far as the fence in time; nothing was read or written behind it."""


class Fence:
    """Something the transfer thread waits for before it touches blocks."""

    def __init__(self, event: Any | None) -> None:
        self._event = event

    def wait(self, timeout_s: float) -> None:
        """`RankForward` has happened: return when everything enqueued before the fence was recorded has run.

        Asks again and again instead of `synchronize`, which has no bound: a device that hangs must not keep the thread.

        Raises:
            FenceTimeoutError: not so within `timeout_s`.
        """
        if self._event is None:
            return
        deadline = running_time() + timeout_s
        pause = _FIRST_PAUSE_S
        while not self._event.query():
            if running_time() >= deadline:
                raise FenceTimeoutError(
                    f"the device has not finished the step in {timeout_s} s (transfer_timeout_s); is it hung?"
                )
            time.sleep(pause)
            pause = min(2 * pause, _LONGEST_PAUSE_S)


def record_fence(device: torch.device) -> Fence:
    """A fence behind what the calling thread's current stream holds."""
    if device.type == "cpu":
        return Fence(None)
    accelerator = torch.get_device_module(device)
    event = accelerator.Event()
    event.record(accelerator.current_stream(device))
    return Fence(event)


class LoadFences:
    """The fences of a rank's last two binds. `scheduler/early_loads.py` decides which of them a load waits for."""

    def __init__(self) -> None:
        self._step = 0
        self._own = Fence(None)
        self._previous = Fence(None)
        self._early: tuple[int, ...] = ()

    def bind(self, plan: StepPlan, record: Callable[[], Fence]) -> None:
        """vLLM has launched the step's zeroing and copies, but not its forward (contract H-23)."""
        has_previous = self._step > 0 and plan.step == self._step + 1  # a step that raises may never bind its plan
        self._early = plan.early_loads if has_previous else ()
        self._previous = self._own
        if plan.step or any(job.kind is Kind.LOAD for job in plan.jobs):
            self._own = record()
        self._step = plan.step

    def of(self, load: Job) -> Fence:
        """For a load of the plan that was bound last."""
        return self._previous if load.job_id in self._early else self._own
