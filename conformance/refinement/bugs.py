"""The two bugs of `spec/Bug52360.cfg` and `spec/Bug51637.cfg`, put back into the connector and found by the Hypothesis machine.

The machine usually compares every pin with the model, so it would stop long before any harm is done. Here it looks only
for the harm, and so arrives at the story that TLC tells.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any
from unittest import mock

from conformance.model.story import items, transfers
from conformance.refinement import machine
from conformance.refinement.core import Adapter
from conformance.refinement.twins.patches import PATCHES
from conformance.refinement.world import State
from conformance.tla.graph import export
from kvledger.protocol import Job, Ledger, Report
from kvledger.protocol.ledger import Released, Settled
from kvledger.scheduler import build


class CountingLedger(Ledger):
    """The mistake of vLLM #51637: blocks are released when the counter of their request id is zero.

    The counter starts anew when the request resumes, and the reports of its older jobs still lower it.
    """

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.counters = Counter[str]()
        self._request_of: dict[int, str] = {}

    def begin_generation(self, request_id: str) -> int:
        self.counters[request_id] = 0
        return super().begin_generation(request_id)

    def _admit(self, job: Job, request_id: str, indices: Sequence[int], now: float) -> None:
        self._request_of[job.job_id] = request_id
        self.counters[request_id] += len(self._ranks)
        super()._admit(job, request_id, indices, now)

    def apply_report(self, report: Report, now: float) -> Settled | None:
        self.counters[self._request_of[report.job_id]] -= len(report.ranks)
        return super().apply_report(report, now)

    def take_released(self) -> list[Released]:
        due = [one for one in self._released if self.counters[self._request_of[one.job_id]] == 0]
        self._released = [one for one in self._released if one not in due]
        return due


def freed_under_transfer(adapter: Adapter, state: State) -> list[str]:
    """The blocks that a rank is reading, although the connector has let them become free."""
    return [
        f"block {block} is free while rank {rank} copies it for job {job}"
        for rank, job, index in transfers(state["dma"])
        for at, block, _ in items(state["job"][job - 1])
        if at == index and adapter.pool.blocks[block].ref_cnt == 0
    ]


def never_freed(adapter: Adapter, state: State) -> list[str]:
    """The blocks that the connector still holds, although every request has ended and every job is reported."""
    if set(state["status"]) != {"none"} or any(entry["state"] == "live" for entry in state["ledger"]):
        return []
    counters = adapter.ledger.counters if isinstance(adapter.ledger, CountingLedger) else {}
    cause = "".join(f", because the counter of request {name} is at {n}" for name, n in counters.items() if n)
    return [f"block {block.block_id} is never freed{cause}" for block in adapter.pool.blocks if block.ref_cnt]


@dataclass(frozen=True, slots=True)
class Bug:
    """A patch that takes a fix out of the connector, and the harm that follows."""

    patch: Callable[[], AbstractContextManager[object]]
    harm: machine.Wrong
    no_harm: str


BUGS = {
    "52360": Bug(PATCHES["no-pins"], freed_under_transfer, "no block is freed during its copy"),
    "51637": Bug(lambda: mock.patch.object(build, "Ledger", CountingLedger), never_freed, "every block is freed"),
}
"""By vLLM's issue, which also names the bug's slice."""


def failures(issue: str, profile: str = "dev") -> tuple[str, str]:
    """The shortest failing trace that the machine finds with the fix, and without it. Each is empty if there is none."""
    bug, graph = BUGS[issue], export(issue)
    with_fix = machine.run(graph, profile, bug.harm)["failure"]
    with bug.patch():
        return with_fix, machine.run(graph, profile, bug.harm)["failure"]
