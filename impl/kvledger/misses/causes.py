"""Why an engine has computed a prompt's tokens."""

from enum import StrEnum
from typing import NamedTuple

from msgspec import Struct


class Cause(StrEnum):
    NEW = "new"
    EVICTED = "evicted"
    CHANGED = "changed"
    NOT_LOADED = "not_loaded"
    NEVER_STORED = "never_stored"
    OTHER_KEYS = "other_keys"


class Position(NamedTuple):
    """Where a prompt leaves an earlier prompt: from the token `first` on, and before the token `end`."""

    first: int
    end: int

    @property
    def is_exact(self) -> bool:
        return self.end == self.first + 1


class Part(Struct, frozen=True, gc=False):
    """The tokens of one request that have one cause."""

    cause: Cause
    detail: str
    tokens: int
    position: Position | None = None
    """Of a change."""
    removes_text: bool = False
    """Whether the text behind a change has moved towards the prompt's beginning."""
    idle_s: float = 0.0
    """How long evicted tokens were not used."""
