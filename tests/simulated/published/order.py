"""Notices a load that a GPU would run too early.

The simulated runner ends each forward at once, so such a load would spoil no mark. This module compares blocks instead.
"""

from collections import Counter
from functools import cached_property
from typing import Any

from vllm.v1.core.sched.output import SchedulerOutput

from kvledger.metadata import LedgerMetadata
from kvledger.protocol import Kind, StepPlan
from tests.simulated.published.marks import NULL_BLOCK
from tests.simulated.published.runner import Forward


class BlockInUseError(AssertionError):
    """A load and a step could use the same block at the same time."""


def plans_of(output: SchedulerOutput) -> list[StepPlan]:
    """kvledger's plan for the step, whether kvledger is alone or under MultiConnector."""
    metadata = output.kv_connector_metadata
    return [child.plan for child in getattr(metadata, "metadata", [metadata]) if isinstance(child, LedgerMetadata)]


class Launched:
    """A step on the device."""

    def __init__(self, output: SchedulerOutput, forward: Forward, managers: Any) -> None:
        self.output = output
        self._forward = forward
        self._managers = managers

    @cached_property
    def prepared(self) -> set[int]:
        """The blocks that the runner zeroes or copies before it binds the plan."""
        copied = (block for copy in self.output.kv_cache_block_copies or () for block in copy)
        return {*(self.output.new_block_ids_to_zero or ()), *copied}

    @cached_property
    def used(self) -> set[int]:
        """The blocks from each first token's window or state to the last lookahead slot, and the checkpoints."""
        blocks: set[int] = set()
        for work in self._forward.work.values():
            for manager, table in zip(self._managers, work.tables, strict=True):
                first = max(0, manager.get_num_skipped_tokens(work.start)) // manager.block_size
                blocks.update(table[first:].tolist())
        for by_request in (getattr(self.output, "mamba_prefill_checkpoints", None) or {}).values():
            blocks.update(block for _, block in by_request.values())
        return blocks - {NULL_BLOCK}


class DeviceOrder:
    """Checks each load of kvledger. It also checks each free (contract G38), because few loads get a block just freed."""

    def __init__(self, scheduler: Any) -> None:
        self._counts: Counter[str] = Counter()
        self._managers = scheduler.kv_cache_manager.coordinator.single_type_managers
        self._in_flight: list[Launched] = []
        self._previous: Launched | None = None
        if scheduler.defer_block_free:
            self._watch_frees(scheduler.kv_cache_manager.block_pool)

    def launch(self, output: SchedulerOutput, forward: Forward) -> None:
        step = Launched(output, forward, self._managers)
        for plan in plans_of(output):
            self._check_loads(plan, step)
        self._in_flight.append(step)
        self._previous = step

    def output_arrived(self) -> None:
        """A draft may still run, so the step can remain `_previous`."""
        del self._in_flight[0]

    def synchronize(self) -> None:
        """vLLM's recovery waits for the device (contract H-26)."""
        self._in_flight.clear()
        self._previous = None

    def take_counts(self) -> Counter[str]:
        counts = self._counts
        self._counts = Counter()
        return counts

    def _check_loads(self, plan: Any, step: Launched) -> None:
        for job in (job for job in plan.jobs if job.kind is Kind.LOAD):
            is_early = job.job_id in plan.early_loads
            self._counts["loads: beside the previous step" if is_early else "loads: behind the previous step"] += 1
            busy = step.used
            if is_early:
                busy = busy | step.prepared | (self._previous.used if self._previous else set())
            if both := busy.intersection(job.block_ids):
                raise BlockInUseError(f"wrong KV on a GPU: a load writes the blocks {sorted(both)} beside a step")

    def _watch_frees(self, pool: Any) -> None:
        free_blocks = pool.free_blocks

        def free_and_check(ordered_blocks: Any, *args: Any, **kwargs: Any) -> None:
            blocks = list(ordered_blocks)
            free_blocks(blocks, *args, **kwargs)
            freed = {block.block_id for block in blocks if not block.ref_cnt}
            for step in self._in_flight if freed else ():
                if both := freed & step.used:
                    raise BlockInUseError(f"wrong KV on a GPU: vLLM frees the blocks {sorted(both)} under a step")

        pool.free_blocks = free_and_check
