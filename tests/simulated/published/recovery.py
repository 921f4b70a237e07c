"""Runs vLLM's own recovery from a failed step (`--enable-fault-tolerance`). Only the executor and the peers are stand-ins."""

from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest import mock

from vllm.v1.fault_tolerance.engine_core_sentinel import EngineCoreSentinel
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.request import Request


class LostPeerError(RuntimeError):
    """The output of a step says that an expert-parallel peer was lost in its forward."""


def recover(scheduler: Any, policy: str, later_results: list[Callable[[], ModelRunnerOutput]]) -> list[Request]:
    """`later_results` are those of the steps in flight, oldest first. Returns the requests that vLLM has aborted."""
    aborted: list[Request] = []
    queue = deque((SimpleNamespace(result=result), None, None) for result in reversed(later_results))
    core = mock.MagicMock(scheduler=scheduler, batch_queue=queue, _send_abort_outputs=aborted.extend)
    core.model_executor.is_failed = False
    parallel = mock.MagicMock()
    parallel.fault_tolerance_config.request_failure_policy = policy
    sentinel = EngineCoreSentinel(core, parallel)
    sentinel.on_fault(LostPeerError())
    sentinel._drain_batch_queue()
    _stop_waiting(scheduler)
    return aborted


def _stop_waiting(scheduler: Any) -> None:
    """vLLM 0.36 goes on waiting for the lost outputs. An idle engine would hold blocks, and a pipeline could stand still."""
    scheduler.processed_step_seq = scheduler.sched_step_seq
    scheduler._drain_deferred_frees()
    scheduler._idle_step = None
