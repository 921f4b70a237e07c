"""Keeps the order in which vLLM evicts its prefix cache.

vLLM frees a request's last blocks first, so that a prompt's beginning is evicted last. A save pins only the newest blocks. If
the request ends or is preempted meanwhile, these blocks become free last, and would outlive the beginning that a hit needs.
"""

from collections.abc import Sequence
from typing import Any

from kvledger.protocol import Job, Released
from kvledger.scheduler.admissions import Admissions
from kvledger.scheduler.blocks import Blocks
from kvledger.scheduler.request_state import Admission


class EvictionOrder:
    def __init__(self, blocks: Blocks, admissions: Admissions) -> None:
        self._blocks = blocks
        self._admissions = admissions
        self._pinning: dict[int, tuple[Admission, Sequence[Sequence[Any]]]] = {}
        """By store job: its admission, and vLLM's own lists of that admission's blocks. The lists outlive the admission."""

    def pinned(self, job: Job, admission: Admission) -> None:
        self._pinning[job.job_id] = admission, self._blocks.lists_of(admission.request_id)

    def released(self, released: Sequence[Released]) -> None:
        """The pool has got these blocks back. All free blocks of an admission that has ended join the free queue again."""
        owners = dict(self._pinning.pop(one.job_id) for one in released if one.job_id in self._pinning)
        for admission, lists in owners.items():
            if self._admissions.get(admission.request_id) is not admission:
                self._blocks.free_again(lists)
