"""The part of a request's state that the lookups use."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vllm.v1.request import Request

    from kvledger.scheduler.lookup.loads_in_flight import LoadInFlight
    from kvledger.scheduler.lookup.request_lookups import PendingLookup
    from kvledger.tier import Tier


@dataclass(slots=True, eq=False)
class HitState:
    """One request's way from its lookup to the end of its load."""

    request: "Request"
    lookup: "PendingLookup | None" = None
    slow_tiers: "dict[Tier, int]" = field(default_factory=dict)
    """The next lookup leaves these tiers out. Each has the tokens of the hit that was declined because of it."""
    held_since: float | None = None
    """When the request began to wait for another request's load."""
    load_in_flight: "LoadInFlight | None" = None
