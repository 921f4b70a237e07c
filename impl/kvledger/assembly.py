"""`Parts`: what kvledger takes from the outside world. Programs, tests and the conformance suite may give their own parts."""

from collections.abc import Callable
from dataclasses import dataclass

import torch

from kvledger.mooncake.join import ConnectStore
from kvledger.mooncake.native import MooncakeClient
from kvledger.scheduler.side import SchedulerSide
from kvledger.worker.fence import Fence, record_fence

__all__ = ["ConnectStore", "Parts"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    """What kvledger is made of besides its own code."""

    clock: Callable[[], float] | None = None
    """Seconds, monotonic: every bound and backoff of the two sides is measured by it. None: the two clocks of
    `kvledger.runtime.clock`, which are real time for leases, and running time for limits on silence."""
    connect_store: ConnectStore = MooncakeClient.connect
    record_fence: Callable[[torch.device], Fence] = record_fence
    scheduler_side: type[SchedulerSide] = SchedulerSide
    self_tests: bool = True
    """Whether ranks test the store at start. A harness that builds thousands of engines turns this off."""

    @property
    def has_own_client(self) -> bool:
        """Whether a program has brought its own store client. Its KV is encrypted only if a setting names a secret's file."""
        return self.connect_store != MooncakeClient.connect
