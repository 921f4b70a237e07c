"""With `log_requests`: one line for each admitted request, which says where its tokens came from and why the rest is computed.

A line never shows the prompt, or anything that is derived from its tokens.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass

from kvledger.cache.groups import GroupPlan
from kvledger.protocol import Settled
from kvledger.scheduler.lookup.reasons import Reason
from kvledger.scheduler.request_state import RequestState

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class Line:
    """What is known of one request. All counts are tokens."""

    tokens: int
    local: int
    """From vLLM's own prefix cache."""
    offered: int
    reason: Reason
    lookup_s: float
    loaded: int = 0
    from_disk: int | None = 0
    """Of the loaded tokens. None if the store did not say."""
    load_began: float | None = None


class RequestLog:
    """Only the scheduler's thread uses this."""

    def __init__(self, plan: GroupPlan, clock: Callable[[], float]) -> None:
        self._plan = plan
        self._clock = clock

    def admitted(self, state: RequestState, tokens: int, from_disk: int | None) -> None:
        """vLLM wants so many tokens loaded. The line waits for that load."""
        line = state.log_line
        if line is None or line.load_began is not None:  # vLLM admits a request a second time after its load
            return
        if tokens < line.offered:
            line.reason = Reason.NOT_TAKEN
        if not tokens:
            self._write(state, line)
            return
        line.loaded, line.from_disk, line.load_began = tokens, from_disk, self._clock()

    def loaded(self, state: RequestState, settled: Settled) -> None:
        """The request's load has ended. vLLM uses only the blocks before the first bad block."""
        line = state.log_line
        if line is None:
            return
        if settled.bad:
            arrived = 0 if self._plan.whole_loads else min(settled.bad)
            from_files = sum(position < arrived for position in settled.job.from_disk)
            line.loaded, line.from_disk = self._plan.end(arrived), self._plan.end(from_files)
            line.reason = Reason.LOAD_FAILED
        self._write(state, line)

    def ended(self, state: RequestState) -> None:
        """The request has ended."""
        line = state.log_line
        if line is not None and line.load_began is not None:
            line.loaded, line.from_disk, line.reason = 0, 0, Reason.REQUEST_ENDED
            self._write(state, line)

    def _write(self, state: RequestState, line: Line) -> None:
        state.log_line = None
        if line.from_disk is None:
            tiers = f"from_store={line.loaded}"
        else:
            tiers = f"from_memory={line.loaded - line.from_disk} from_disk={line.from_disk}"
        load_s = 0.0 if line.load_began is None else self._clock() - line.load_began
        logger.info(
            "kvledger: request %.200r: tokens=%d from_vllm=%d %s computed=%d lookup_ms=%.1f load_ms=%.1f reason=%s (%s)",
            state.request.request_id,
            line.tokens,
            line.local,
            tiers,
            line.tokens - line.local - line.loaded,
            1000 * line.lookup_s,
            1000 * load_s,
            line.reason.name.lower(),
            line.reason.value,
        )
