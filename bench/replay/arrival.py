"""A request of a replay. This module needs no kvledger, because a replay may run with an earlier release."""

from collections.abc import Sequence
from dataclasses import dataclass

BLOCK_TOKENS = 512


@dataclass(frozen=True, slots=True)
class Arrival:
    """One request."""

    at_s: float
    blocks: Sequence[int]
    """The ids of the prompt's full blocks."""
    output_tokens: int
    rest_tokens: int = 0
    """The prompt's tokens behind its full blocks."""
    session: str = ""
    """Empty if the trace does not say."""

    @property
    def tokens(self) -> int:
        return len(self.blocks) * BLOCK_TOKENS + self.rest_tokens
