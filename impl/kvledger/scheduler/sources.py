"""The account of a request's prefill: where its tokens came from, and why the rest was computed.

The line of `log_requests`, the receipt and the request log all read this account. Only the scheduler's thread writes it.
"""

from dataclasses import dataclass

from kvledger.scheduler.lookup.reasons import Reason


@dataclass(slots=True)
class Sources:
    """The account of one admission. All counts are tokens."""

    tokens: int
    local: int
    """From vLLM's own prefix cache."""
    offered: int
    reason: Reason
    stored: int = 0
    """The position up to which a lookup has seen the prompt in the store, loaded or not. 0 if no lookup has seen a block."""
    lookup_s: float = 0.0
    admitted_at: float = 0.0
    """In seconds since 1970."""
    load_began: float | None = None
    loaded: int = 0
    from_disk: int | None = 0
    """Of the loaded tokens. None if the store did not say."""
    hit: int = 0
    """Where the first step has begun. This includes what another connector has loaded."""
