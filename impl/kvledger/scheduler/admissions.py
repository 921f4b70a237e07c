"""Finds the admission that a request id stands for. vLLM's schedules and the ledger name requests only by their ids.

vLLM counts preemptions on the request object, also those of `reset_prefix_cache(reset_running_requests=True)`. It may admit a
request again in the same schedule that lists the id as preempted (contract G7). So the object and that count tell generations
apart.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from kvledger.scheduler.request_state import Admission, RequestState

if TYPE_CHECKING:
    from vllm.v1.request import Request


class Admissions:
    """The newest admission of each request id."""

    def __init__(self) -> None:
        self._by_id: dict[str, Admission] = {}

    def get(self, request_id: str) -> Admission | None:
        return self._by_id.get(request_id)

    def current(self, request: "Request") -> Admission | None:
        """The admission of this very request object, unless vLLM has preempted the request since."""
        known = self._by_id.get(request.request_id)
        if known is None or known.request is not request or known.is_preempted:
            return None
        return known

    def begin(self, state: RequestState) -> Admission:
        admission = Admission(state, state.request, state.request.num_preemptions)
        self._by_id[admission.request_id] = admission
        return admission

    def end(self, admission: Admission) -> None:
        del self._by_id[admission.request_id]

    def __iter__(self) -> Iterator[Admission]:
        return iter(self._by_id.values())

    def __len__(self) -> int:
        return len(self._by_id)
