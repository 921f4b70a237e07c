"""Why an engine has computed a prompt's tokens."""

from collections.abc import Sequence
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from msgspec import Struct

PASSAGES = "in_other_prompts"
"""The detail of changed text in a group whose prompts share only passages."""
NO_ANSWER = "no_answer"


class Cause(StrEnum):
    NEW = "new"
    EVICTED = "evicted"
    CHANGED = "changed"
    NOT_LOADED = "not_loaded"
    NEVER_STORED = "never_stored"
    OTHER_KEYS = "other_keys"


class Pattern(Enum):
    """How a prompt differs from the earlier prompt that had its text."""

    PASSAGE = auto()
    """They share a passage, such as a retrieved document, and differ before and after it."""
    REORDERED = auto()
    NEW_BEGINNING = auto()
    """A conversation that was hitting has got another system prompt."""
    REMOVED = auto()
    OTHER = auto()


class Position(NamedTuple):
    """Where a prompt leaves an earlier prompt: from the token `first` on, and before the token `end`."""

    first: int
    end: int

    @property
    def is_exact(self) -> bool:
        return self.end == self.first + 1

    def overlaps(self, other: "Position", reach: int = 0) -> bool:
        return self.first < other.end + reach and other.first < self.end + reach


class Part(Struct, frozen=True, gc=False):
    """The tokens of one request that have one cause."""

    cause: Cause
    detail: str
    tokens: int
    earlier: int = 0
    """The number of the request that had these tokens, if it is known."""
    position: Position | None = None
    pattern: Pattern = Pattern.OTHER
    """These two describe a change."""
    idle_s: float = 0.0
    """How long evicted tokens were not used."""


class Incident(NamedTuple):
    begin_ms: float
    end_ms: float
    tokens: int


class Incidents(NamedTuple):
    losses: Sequence[Incident] = ()
    """The store has lost its contents at some moment of each."""
    outages: Sequence[Incident] = ()
    """The store has not answered."""
    knows_size: bool = True
    early_tokens: int = 0
    """They count as evicted, although the recorded requests were too few to evict them. This includes the losses."""
