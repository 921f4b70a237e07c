"""Lets an idle engine send its metrics. vLLM asks a connector for them only in a step, and an idle engine makes no steps."""

import logging
import threading
import weakref
from collections.abc import Callable
from typing import Any

logger = logging.getLogger(__name__)

FIRST_S, EVERY_S = 0.5, 5.0
MOST_REPEATS = 720
"""Reports end an hour after the last event, because a program with `LLM` keeps them all until its next call."""


class IdleReports:
    """For an EngineCore in its own process. A timer wakes its loop, which then sends statistics without a step (contract O-06).

    No rank is asked, because the ranks may be asleep, or busy with a trainer's call.
    `last_event` returns another value after each step, and after each change of the cache's state.
    """

    def __init__(self, core: Any, last_event: Callable[[], object]) -> None:
        self._core = weakref.ref(core)
        self._last_event = last_event
        self._seen: object = None
        self._repeats = 0
        self._is_waiting = False
        self._closed = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._run, name="kvledger-idle-reports", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def _run(self) -> None:
        # The core is still being built, and makes its list of callbacks last.
        while not hasattr(self._core(), "_idle_state_callbacks") and not self._closed.wait(FIRST_S):
            pass
        while not self._closed.is_set():
            self._ask_loop()
            self._closed.wait(EVERY_S)

    def _ask_loop(self) -> None:
        """The loop calls back as soon as it is idle, so a busy engine is asked only once."""
        core = self._core()
        if core is None or self._is_waiting:
            return
        try:
            from vllm.v1.engine import EngineCoreRequestType

            self._is_waiting = True
            core._idle_state_callbacks.append(self._report)  # noqa: SLF001
            core.input_queue.put_nowait((EngineCoreRequestType.WAKEUP, None))
        except (AttributeError, ImportError) as error:
            self._give_up(error)

    def _report(self, core: Any) -> None:
        """Runs in the loop's thread, like every hook."""
        try:
            if (event := self._last_event()) != self._seen:
                self._seen, self._repeats = event, 0
            if self._repeats < MOST_REPEATS and not self._closed.is_set():
                self._repeats += 1
                _send_statistics(core)
        except Exception as error:  # noqa: BLE001 - figures must not end the engine
            self._give_up(error)
        self._is_waiting = False

    def _give_up(self, error: Exception) -> None:
        self.close()
        logger.warning("kvledger: with this vLLM, the metrics change only while the engine serves requests (%r)", error)


def _send_statistics(core: Any) -> None:
    from vllm.v1.engine import EngineCoreOutputs

    of_connectors = core.scheduler.connector.get_kv_connector_stats()
    if of_connectors is None or of_connectors.is_empty():
        return
    if (stats := core.scheduler.make_stats(kv_connector_stats=of_connectors)) is not None:
        core.output_queue.put_nowait((0, EngineCoreOutputs(scheduler_stats=stats)))
