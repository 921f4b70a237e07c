"""Finds the admission that a request id stands for. vLLM's schedules and the ledger name requests only by their ids.

vLLM counts preemptions on the request object, also those of `reset_prefix_cache(reset_running_requests=True)`. It may admit a
request again in the same schedule that lists the id as preempted (contract G7). So the object and that count tell generations
apart.
"""

from collections.abc import Sized
from typing import TYPE_CHECKING

from kvledger.scheduler.request_state import Admission, RequestState

if TYPE_CHECKING:
    from vllm.v1.request import Request


class Admissions(dict[str, Admission]):
    """The newest admission of each request id. `requests` are all that vLLM has, admitted or not."""

    def __init__(self, *, requests: Sized) -> None:
        super().__init__()
        self._requests = requests

    @property
    def has_work(self) -> bool:
        """Whether a request waits in vLLM's queue. Its lookup and its prefetch must go on meanwhile."""
        return len(self._requests) != len(self)

    def current(self, request: "Request") -> Admission | None:
        """The admission of this very request object, unless vLLM has preempted the request since."""
        known = self.get(request.request_id)
        if known is None or known.request is not request or known.is_preempted:
            return None
        return known

    def begin(self, state: RequestState) -> Admission:
        admission = Admission(state, state.request, state.request.num_preemptions)
        self[admission.request_id] = admission
        return admission
