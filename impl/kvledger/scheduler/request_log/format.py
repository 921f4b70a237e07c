"""A line of a trace, as in Mooncake's FAST'25 release. Only kvledger's logs have the fields with defaults."""

from enum import StrEnum
from typing import Annotated

from msgspec import Meta, Struct

BLOCK_TOKENS = 512
ID_BYTES = 8
POSITION_BITS = 24
MOST_TOKENS = 1 << POSITION_BITS
FINE_TOKENS = 128
WINDOW = 32
"""A mark stands for so many tokens (`scheduler/request_log/marks.py`)."""
MARK_EVERY = 64
"""On average, one of so many windows gets a mark."""

Tokens = Annotated[int, Meta(ge=0, le=MOST_TOKENS)]
Offset = Annotated[int, Meta(ge=-(1 << 53), le=1 << 53)]
"""Milliseconds since the request's arrival."""
Amount = Annotated[float, Meta(ge=0, le=2.0**60)]
Time = Annotated[float, Meta(ge=-1e19, le=1e19)]
BlockTokens = Annotated[int, Meta(ge=1, le=MOST_TOKENS)]


class TimeUnit(StrEnum):
    S = "s"
    MS = "ms"
    US = "us"
    NS = "ns"


class Facts(Struct, frozen=True, kw_only=True):
    """The sizes of an engine and of its store. An unknown size is 0."""

    token_bytes: Amount = 0
    """What a token of full attention takes in the store."""
    state_bytes: Amount = 0
    """What a prompt's end adds: windows and recurrent states."""
    cache_size: Amount = 0
    """Of the local prefix cache, in the unit of the next two fields."""
    cache_per_token: Amount = 0
    cache_per_state: Amount = 0
    memory_bytes: Amount = 0
    disk_bytes: Amount = 0
    compressed: bool = False
    writes_back: bool = False
    """Whether `write_policy: write_back` is in effect."""


class Prefill(Struct, omit_defaults=True, gc=False):
    """What `kvledger explain` needs to know of a request. Positions count tokens from the prompt's beginning."""

    hit: Tokens
    """The engine has computed the prompt from here on."""
    reason: str
    """Why the hit ends there: a name of `scheduler/lookup/reasons.py`."""
    stored: Tokens = 0
    """The lookup has seen the prompt in the store up to here."""
    saved: Tokens = 0
    """The engine was allowed to save the prompt and the answer up to here."""
    replayed: Tokens = 0
    """The model computes so many tokens at the end of each hit again."""
    store_block: Tokens = 0
    """The tokens of a stored block, if the model has windows or states."""
    admitted_ms: Offset = 0
    ended_ms: Offset = 0
    weights: str = ""
    adapter: str = ""
    tenant: str = ""
    """These three are keyed ids. The tenant is the request's `cache_salt`."""
    deadline: int = 0
    in_memory: bool = False
    """These two are of the request's label. They change its keys, but not its ids."""
    fork: Tokens | None = None
    """The first token that differs from the engine's recent prompts."""
    fine_tokens: Annotated[int, Meta(ge=1, le=MOST_TOKENS)] = FINE_TOKENS
    fine_ids: bytes = b""
    """8 bytes for each `fine_tokens`, from the hit's end to the answer's end."""
    marks: bytes = b""
    """8 bytes each, for the same tokens. The low `POSITION_BITS` say where the window ends, rounded down to `WINDOW`."""

    def __post_init__(self) -> None:
        if len(self.fine_ids) % 8 or len(self.marks) % 8:
            raise ValueError("fine_ids and marks must have 8 bytes for each entry")

    @property
    def first_fine(self) -> int:
        """The first of `fine_ids` ends after so many times `fine_tokens`."""
        return self.hit // self.fine_tokens or 1


class Line(Struct, kw_only=True, omit_defaults=True, gc=False):
    timestamp: Time
    """Of the arrival, in milliseconds."""
    input_length: Tokens
    output_length: Tokens
    hash_ids: list[int]
    """One id for each block of the prompt. The last block may lack its id if it is not full."""
    answer_ids: list[int] = []
    """The further full blocks, if the engine has stored the answer."""
    block_tokens: BlockTokens = BLOCK_TOKENS
    engine: str | int = ""
    facts: Facts | None = None
    prefill: Prefill | None = None
    """Logs of 0.6.0 lack this."""
    key: str = ""
    """A fingerprint of the key of the ids. Lines with different keys have no id in common."""
    session_id: str | int = ""
    """Equal in the turns of one conversation, if the trace says so. Logs do not."""
