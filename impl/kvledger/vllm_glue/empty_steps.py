"""Lets vLLM's engine make steps that compute nothing. Only a step starts a held save, and only a step's output unpins blocks."""

import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from time import sleep
from typing import Any

from vllm.v1.core.sched.interface import PauseState

from kvledger.clock import running_time
from kvledger.vllm_glue.reach import has_own_process, without_owner

RESET_WAIT_S = 2.0
"""A healthy copy takes milliseconds. The engine takes no request meanwhile, so it does not wait long for a store that hangs."""
BETWEEN_STEPS_S = 0.001


class EmptySteps:
    """For vLLM's EngineCore `core`."""

    def __init__(self, core: Any) -> None:
        self._core: Any = weakref.proxy(core)
        self._reset = without_owner(core, "reset_prefix_cache")
        self._steps = {method: without_owner(core, method) for method in ("step", "step_with_batch_queue")}
        self._results: deque[Any] = deque()
        """Of an engine inside the calling program. The caller gets them with its next calls."""

    def after_last_request(self, needs_step: Callable[[], bool], most: int) -> None:
        """Let an engine inside the calling program make up to `most` empty steps when its last request has ended.

        Such an engine ignores `has_pending_push_work`, so the saves of its last step would wait for the next request
        (contract G36).
        """
        if has_own_process(self._core):
            return

        def step_and_go_on(step: Callable[[], Any]) -> Any:
            results = self._results
            if not results:
                results.append(step())
                while len(results) <= most and needs_step() and not self._core.scheduler.has_unfinished_requests():
                    results.append(step())
            return results.popleft()

        for method, step in self._steps.items():
            setattr(self._core, method, partial(step_and_go_on, step))

    def before_resets(self, holds_blocks: Callable[[], bool]) -> None:
        """Let transfers end before a reset, which vLLM refuses while any block is in use (contract G12). A sleep resets, too."""

        def wait_and_reset(reset_running_requests: bool = False, *args: Any, **kwargs: Any) -> Any:
            if reset_running_requests or not self._core.scheduler.has_unfinished_requests():
                self._step_while(holds_blocks)
            return self._reset(reset_running_requests, *args, **kwargs)

        self._core.reset_prefix_cache = wait_and_reset

    def _step_while(self, holds_blocks: Callable[[], bool]) -> None:
        """With a connector, a step in flight keeps its blocks, too (contract G10). The pause lets no further request compute."""

        def is_busy() -> bool:
            return holds_blocks() or bool(self._core.batch_queue)

        if not is_busy():
            return
        scheduler = self._core.scheduler
        pause_state = scheduler.pause_state
        deadline = running_time() + RESET_WAIT_S
        scheduler.set_pause_state(PauseState.PAUSED_ALL)
        try:
            while is_busy() and running_time() < deadline:
                self._step()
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
