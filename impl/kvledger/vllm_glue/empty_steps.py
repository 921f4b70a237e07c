"""Lets vLLM's engine make steps that compute nothing. Only a step starts a held save, and only a step's output unpins blocks."""

import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from time import sleep
from typing import Any

from kvledger.runtime.clock import running_time
from kvledger.vllm_glue.patches import Events, without_owner

RESET_WAIT_S = 2.0
"""The longest wait for the next job to end. The engine takes no request meanwhile, so it soon gives up a store that hangs."""
LONGEST_RESET_WAIT_S = 30.0
"""After a batch of long prompts, even a healthy store needs several seconds for the remaining saves."""
BETWEEN_STEPS_S = 0.001


def has_own_process(core: Any) -> bool:
    """False for an engine inside the calling program."""
    return hasattr(core, "run_busy_loop")


class EmptySteps:
    """A patch for vLLM's EngineCore `core`, which asks `Events.needs_step`, `holds_blocks` and `ended_jobs`."""

    def __init__(self, core: Any, listeners: list[Events], steps_in_flight: int, steps_alone: bool) -> None:
        self._core: Any = weakref.proxy(core)
        self._listeners = listeners
        self._reset = without_owner(core, "reset_prefix_cache")
        self._steps = {method: without_owner(core, method) for method in ("step", "step_with_batch_queue")}
        self._results: deque[Any] = deque()
        """Of an engine inside the calling program. The caller gets them with its next calls."""
        # The last step's saves need their verdict, and a request's end may add saves that go the same way.
        self._most_steps = 2 * (steps_in_flight + 1)
        if not has_own_process(core):
            for method, step in self._steps.items():
                setattr(core, method, partial(self._step_and_go_on, step))
        if steps_alone:
            core.reset_prefix_cache = self._wait_and_reset

    def _step_and_go_on(self, step: Callable[[], Any]) -> Any:
        """An engine inside a program ignores `has_pending_push_work`, so its last saves would wait for a request (contract G36)."""
        if not self._results:
            self._results.append(step())
            for events in self._listeners:
                while events.needs_step() and len(self._results) <= self._most_steps and not self._has_requests():
                    self._results.append(step())
        return self._results.popleft()

    def _wait_and_reset(self, reset_running_requests: bool = False, *args: Any, **kwargs: Any) -> Any:
        """Let transfers end before a reset, which vLLM refuses while any block is in use (contract G12). A sleep resets, too."""
        if (reset_running_requests or not self._has_requests()) and self._is_busy():
            self._step_while_busy()
        return self._reset(reset_running_requests, *args, **kwargs)

    def _has_requests(self) -> bool:
        return bool(self._core.scheduler.has_unfinished_requests())

    def _is_busy(self) -> bool:
        """With a connector, a step in flight keeps its blocks, too (contract G10)."""
        return any(events.holds_blocks() for events in self._listeners) or bool(self._core.batch_queue)

    def _ended_jobs(self) -> int:
        return sum(events.ended_jobs() for events in self._listeners)

    def _step_while_busy(self) -> None:
        from vllm.v1.core.sched.interface import PauseState

        scheduler = self._core.scheduler
        pause_state = scheduler.pause_state
        began_at = progress_at = running_time()
        scheduler.set_pause_state(PauseState.PAUSED_ALL)  # no further request may compute
        try:
            while self._is_busy() and running_time() < min(progress_at + RESET_WAIT_S, began_at + LONGEST_RESET_WAIT_S):
                ended = self._ended_jobs()
                self._step()
                if self._ended_jobs() > ended:
                    progress_at = running_time()
        finally:
            scheduler.set_pause_state(pause_state)

    def _step(self) -> None:
        if has_own_process(self._core):
            self._core._process_engine_step()  # noqa: SLF001 - this also sends the outputs
            return
        outputs, has_computed = self._steps["step" if self._core.batch_queue is None else "step_with_batch_queue"]()
        if outputs:
            self._results.append((outputs, has_computed))
        sleep(BETWEEN_STEPS_S)
