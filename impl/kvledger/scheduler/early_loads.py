"""Decides which loads need not wait for the previous step's forward (model `EarlyLoad`).

A rank records a fence when it binds a plan. That fence lies behind all earlier steps, and behind the zeroing and the copies of
its own step. A load waits for the fence of its own step. An *early* load waits only for the fence of the previous step.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from kvledger.protocol import Job
from kvledger.vllm_glue.engine import Engine

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput


@dataclass(frozen=True, slots=True)
class EarlyLoads:
    """`Facts` says why each fact of the engine is needed."""

    has_work = False  # it keeps nothing from step to step

    engine: Engine

    @property
    def are_possible(self) -> bool:
        facts = self.engine.facts
        return facts.is_only_connector and facts.defers_frees and facts.has_one_stage

    def among(self, loads: Sequence[Job], output: "SchedulerOutput", *, previous_in_flight: bool) -> tuple[int, ...]:
        """`IsEarly`: the ids of this schedule's early loads.

        Once the previous step's output has arrived, vLLM frees that step's blocks, although a draft may still write them.
        """
        if not (loads and self.are_possible and previous_in_flight):
            return ()
        prepared = set(output.new_block_ids_to_zero or ())
        for copy in output.kv_cache_block_copies or ():
            prepared.update((copy.src_block_id, copy.dst_block_id))
        return tuple(job.job_id for job in loads if prepared.isdisjoint(job.block_ids))
