"""What the scheduler side knows of one request, and of one admission of that request.

vLLM reuses request ids. So this state lives in objects that are replaced as a whole, and no part keeps its own table by id.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvledger.protocol import Job
from kvledger.scheduler.conversations.turns import TurnState
from kvledger.scheduler.deferred import Origin
from kvledger.scheduler.handovers import names_a_source
from kvledger.scheduler.lookup.hit_state import HitState
from kvledger.scheduler.placement_hints import Home
from kvledger.scheduler.retention.requests import KeptPrefix
from kvledger.scheduler.sources import Sources

if TYPE_CHECKING:
    from vllm.v1.request import Request


class RequestState:
    """All that the parts of the scheduler side remember about one request, from its arrival to its end.

    Unlike an `Admission`, it survives a preemption.
    """

    __slots__ = (
        "admitted",
        "had_nan",
        "hit",
        "is_delivered",
        "is_handover",
        "kept_prefix",
        "last_load",
        "offer",
        "request",
        "sources",
        "turn",
    )

    def __init__(self, request: "Request") -> None:
        self.request = request
        self.hit = HitState(request)
        self.turn = TurnState(request)
        self.last_load: Job | None = None
        self.had_nan = False
        """Whether it has computed NaN. Its end then counts as no use, which could copy a suspect object between the tiers."""
        self.is_handover = names_a_source(request)
        self.is_delivered = False
        """Whether another connector has begun to deliver the KV of its prompt."""
        self.kept_prefix: KeptPrefix | None = None
        self.offer: Sources | None = None
        """Where the tokens of the hit that vLLM was offered come from. Kept until the admission or the end of the load."""
        self.admitted: Sources | None = None
        """Where the tokens of the latest admission came from."""
        self.sources: Sources | None = None
        """The same for the first prefill, from its first step on. None if no log or receipt needs it."""


@dataclass(slots=True, eq=False)
class Admission:
    """One generation of a request, with the progress of its saves.

    It lasts from the allocation of the request's blocks to its preemption, its end or a reset.
    """

    state: RequestState
    request: "Request"
    preemptions: int
    """How often vLLM had preempted the request before."""
    resumed: int | None = None
    """The token position at which its first step has begun. None before that step."""
    planned: int = 0
    """The tokens that are computed if the last noted step runs. This chooses what to save, and confirms nothing."""
    offered: int = 0
    """How many leading blocks were ready to be saved in its last step."""
    first_own: int | None = None
    """From this index on, it computes or loads its blocks itself. The blocks before are a hit in vLLM's cache."""
    cached_states: set[int] = field(default_factory=set)
    """The positions of recurrent states to save from vLLM's cache, as soon as they have names."""
    home: Home | None = None
    deferred: int = 0
    """How many of its blocks write-back has looked at."""
    origin: Origin | None = None
    window_ends: range = range(0)
    window_blocks: Mapping[tuple[int, int], int] = field(default_factory=dict)
    """The blocks that `AnswerWindows` keeps for `window_ends`, by cache group and index in that group's table."""

    @property
    def request_id(self) -> str:
        request_id: str = self.request.request_id
        return request_id

    @property
    def is_preempted(self) -> bool:
        return bool(self.preemptions != self.request.num_preemptions)

    def note_step(self, num_scheduled: int) -> None:
        """Note a scheduled step. `num_computed_tokens` is read only now, because earlier it includes an unfinished load."""
        self.planned = self.request.num_computed_tokens + num_scheduled
        if self.resumed is None:
            self.resumed = self.request.num_computed_tokens

    def note_finish(self) -> None:
        """The request has ended. Its steps in flight no longer count, because vLLM does not check their draft tokens."""
        # vLLM has taken stale steps out of `num_computed_tokens` already, as it does when a session's answer stops.
        in_flight = self.request.num_in_flight_tokens - self.request.num_stale_output_tokens
        self.planned = min(self.planned, self.request.num_computed_tokens - in_flight)
