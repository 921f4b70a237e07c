"""Why a request computes the tokens that it does not load. `docs/guides/troubleshooting.md` explains each reason."""

from enum import Enum


class Reason(Enum):
    """The log shows the name in lower case, and then the value."""

    FULL_HIT = "the rest is the prompt's end, which vLLM always computes"
    NOT_STORED = "the store lacks the next block; nobody has stored it, or the store has evicted it"
    ENGINE_ALONE = "the store lacks the next block, and this engine shares with no other engine"
    NO_STATE = "the store has more tokens, but no sliding window or recurrent state at their end"
    NO_ANSWER = "the store has not answered the lookup"
    TOO_SHORT = "the hit is shorter than min_load_tokens"
    TOO_SLOW = "loads are slower than computing at present (decline_slow_loads)"
    DISK_TOO_SLOW = "the rest needs the disk, which is slower than computing at present (decline_slow_loads)"
    TOO_MANY_LOADS = "as many requests are loading as max_loads_in_flight allows"
    BLOCKS_RESERVED = "failed loads still hold too many KV blocks"
    LOAD_FAILED = "a load of this request has failed"
    REQUEST_ENDED = "the request was aborted during its load"
    REQUEST_OPTION = "the request's options forbid loads, or were refused"
    NEEDS_ALL_TOKENS = "vLLM must compute every token of this request, as for prompt_logprobs"
    UNKNOWN_INPUT = "kvledger cannot identify the request's adapter or media"
    WITHIN_BLOCK = "vLLM's own hit ends within a block, and a load cannot begin there"
    NOT_TAKEN = "vLLM has not taken the whole hit; another connector may have loaded it"
    LOADS_OFF = "this engine does not load, because enable_lookup is false"
    LOADS_STOPPED = "this engine has stopped loading; an earlier error in the log says why"
