"""The benchmarks' engine in simulated time.

Transfers and lookups are real, but the clock stands still until they have ended. vLLM's scheduler then hears of each at the
simulated time at which it would have ended. So a workload gives the same result on a busy host and on an idle host.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from unittest import mock

from vllm.v1.outputs import KVConnectorOutput

from bench.engine import IDLE_STEP_S, BenchEngine, Step, TimedConnector, Turn
from bench.files import wait_until
from bench.harness import IN_TREE, KVLEDGER
from bench.simulated.clock import Clock
from bench.simulated.link import CopyTimes, InTreeLink, LedgerLink, Link
from kvledger.assembly import Parts
from kvledger_conformance.engine import compat, hooks

POLL_S = 0.0001
"""Real time, between two looks at a lookup or a transfer."""
LONGEST_EMPTY_STEP_S = 0.01
"""While vLLM only waits for a copy, one empty step stands for up to ten. That saves real time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Times:
    """Simulated seconds. The defaults are about those of Qwen3-8B on one GPU of 24 GB."""

    step_s: float = 0.02
    token_s: float = 1e-4
    """For each token of a step."""
    lookup_s: float = 0.0
    """Of kvledger. The in-tree connector's lookups take no time."""
    copies: CopyTimes | None = None
    """With None, a transfer is reported at once, and with the real time that it has taken."""
    late_steps: int = 0
    """The ranks' results reach the scheduler so many steps late."""


class SimulatedEngine(BenchEngine):
    """An engine with one rank. Its turns advance `clock`, which kvledger's scheduler side reads.

    The rank keeps real time, because it waits for the real master when a put is refused.
    """

    clock: Clock

    def __init__(
        self,
        side: str,
        shape: compat.Shape,
        times: Times,
        clock: Clock,
        memory: Callable[[compat.Shape], Any],
        **settings: Any,
    ) -> None:
        self.clock = clock
        with mock.patch.object(TimedConnector, "parts", Parts(clock=clock)):
            super().__init__(side, shape, memory=memory, **settings)
        self.step_s, self.token_s = times.step_s, times.token_s
        self._late = deque(KVConnectorOutput() for _ in range(times.late_steps))
        self._link: Link | None = None
        if times.copies is not None and side == KVLEDGER:
            self._link = LedgerLink(self, times.copies)
        elif times.copies is not None and side == IN_TREE:
            self._link = InTreeLink(self, times.copies, self._await_transfers)
        if side == KVLEDGER:
            self._time_lookups(self.connector.scheduler_side._lookups, times.lookup_s)  # noqa: SLF001

    @property
    def saved_objects(self) -> int:
        """How many objects the rank has offered to the store. Only an engine with timed copies counts them."""
        return self._link.saved_objects if self._link else 0

    def _time_lookups(self, service: Any, lookup_s: float) -> None:
        real_ask, real_result = service.ask, service.result

        def ask(*arguments: Any, **named: Any) -> Any:
            lookup = real_ask(*arguments, **named)
            wait_until(lambda: lookup.done, "a lookup", POLL_S)
            return lookup

        def result(lookup: Any, wait_s: float) -> Any:
            left_s = lookup.asked_at + lookup_s - self.clock()
            self.clock.advance(min(left_s, wait_s))
            return real_result(lookup, 0.0) if left_s <= wait_s else None

        service.ask = ask
        if lookup_s:
            service.result = result

    def step(self) -> Turn:
        if self._link:
            self._link.before_turn()
        return super().step()

    def _seconds_for(self, tokens: int) -> float:
        if tokens:
            return super()._seconds_for(tokens)
        next_report_at = self._link.next_report_at() if self._link else None
        if next_report_at is None:
            return IDLE_STEP_S
        left_s = next_report_at - max(self.clock(), self.gpu.free_at)
        return max(IDLE_STEP_S, min(left_s, LONGEST_EMPTY_STEP_S))

    def _rest(self) -> None:
        """An empty step has taken this time."""

    def _run_ranks(self, step: Step) -> list[hooks.Results]:
        results = super()._run_ranks(step)
        self._await_transfers()
        if self._link:
            self._link.after_hooks(step)
        return results

    def _before_results(self) -> None:
        self._await_transfers()

    def _await_transfers(self) -> None:
        if self.side == IN_TREE:
            worker = self.ranks[0].connector_worker
            queues = [thread.request_queue for thread in (worker.kv_send_thread, *worker.kv_recv_threads)]
            wait_until(lambda: not any(queue.unfinished_tasks for queue in queues), "a transfer", POLL_S)
        elif self.side == KVLEDGER:
            wait_until(lambda: self.ranks[0].rank_side.wait_idle(1.0), "a transfer", POLL_S)

    def _wait_until(self, moment: float) -> None:
        self.clock.advance_to(moment)

    def _collect(self, results: list[hooks.Results]) -> KVConnectorOutput:
        told = super()._collect(results)
        self._late.append(self._link.deliver(told) if self._link else told)
        return self._late.popleft()
