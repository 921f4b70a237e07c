"""Keeps the order in which vLLM evicts its prefix cache.

vLLM frees a request's last blocks first, so that a prompt's beginning is evicted last. A save pins only the newest blocks. If
the request ends or is preempted meanwhile, these blocks become free last, and would outlive the beginning that a hit needs.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import dropwhile
from typing import Any

from kvledger.protocol import NO_BLOCK, Job, Released
from kvledger.scheduler.admissions import Admissions
from kvledger.scheduler.blocks import Blocks
from kvledger.scheduler.request_state import Admission


@dataclass(slots=True)
class _Pins:
    lists: Sequence[Sequence[Any]]
    """vLLM's own lists of an admission's blocks. They outlive the admission."""
    jobs: int = 0

    def in_order_of_eviction(self) -> list[Any]:
        return [block for blocks in self.lists for block in reversed(blocks) if block.block_id != NO_BLOCK]


class EvictionOrder:
    def __init__(self, blocks: Blocks, admissions: Admissions) -> None:
        self._blocks = blocks
        self._admissions = admissions
        self._owners: dict[int, list[Admission]] = {}
        """By store job that has pins. Any number of requests may hit the blocks of a write-back."""
        self._pins: dict[Admission, _Pins] = {}

    def pinned(self, job: Job, admission: Admission) -> None:
        self._owners.setdefault(job.job_id, []).append(admission)
        if admission not in self._pins:
            self._pins[admission] = _Pins(self._blocks.lists_of(admission.request_id))
        self._pins[admission].jobs += 1

    def beginning(self, admission: Admission) -> int:
        """How many blocks vLLM would evict too early, if the request ended now."""
        pins = self._pins.get(admission)
        return 0 if pins is None else _count_before_pins(pins.in_order_of_eviction(), references=1)

    def released(self, released: Sequence[Released]) -> dict[Admission, int]:
        """The pool has got these blocks back. All free blocks of an admission that has ended join the free queue again.

        Returns the `beginning` of each such admission, which is 0 once its last pin has ended.
        """
        owners = Counter(owner for one in released for owner in self._owners.pop(one.job_id, ()))
        beginnings = {}
        for admission, jobs in owners.items():
            pins = self._pins[admission]
            pins.jobs -= jobs
            if not pins.jobs:
                del self._pins[admission]
            if self._admissions.get(admission.request_id) is not admission:
                blocks = pins.in_order_of_eviction()
                self._blocks.free_again(_cached(blocks, references=0))
                beginnings[admission] = _count_before_pins(blocks, references=0) if pins.jobs else 0
        return beginnings


def _count_before_pins(blocks: Iterable[Any], *, references: int) -> int:
    """A block without a pin has `references` references. Blocks after the last pin, such as an answer's, may go first."""
    from_last_pin = dropwhile(lambda block: block.ref_cnt <= references, blocks)
    return len(_cached(from_last_pin, references=references))


def _cached(blocks: Iterable[Any], *, references: int) -> list[Any]:
    return [block for block in blocks if block.ref_cnt == references and block.block_hash is not None]
