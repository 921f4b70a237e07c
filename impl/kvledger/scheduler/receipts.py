"""The receipt that a request may ask for: its account, without what a client must not learn.

A receipt must not show whether the store had the tokens that were computed. Otherwise a client could test guesses of other
clients' prompts, where vLLM's `cached_tokens` shows nothing. So it counts the tokens that the engine is willing to save, and
never those that it had to write.
"""

import math
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakSet

from kvledger.cache.groups import GroupPlan
from kvledger.scheduler.lookup.reasons import Reason
from kvledger.scheduler.retention.requests import Kept
from kvledger.scheduler.sources import Sources

if TYPE_CHECKING:
    from vllm.v1.request import Request

KEY = "kvledger_receipt"
"""Not the key of the options, because proxies pass an answer's parameters on to the next engine."""
TOLD = frozenset(
    {
        Reason.FULL_HIT,
        Reason.NO_ANSWER,
        Reason.TOO_MANY_LOADS,
        Reason.BLOCKS_RESERVED,
        Reason.REQUEST_OPTION,
        Reason.NEEDS_ALL_TOKENS,
        Reason.UNKNOWN_INPUT,
        Reason.WITHIN_BLOCK,
        Reason.LOADS_OFF,
        Reason.LOADS_STOPPED,
    }
)
"""These reasons say nothing about the store's content. All others become `NO_HIT`."""
NO_HIT = "no_hit"

_answered: "WeakSet[Request]" = WeakSet()
"""MultiConnector ends the engine if two children return the same key, and it may have kvledger twice."""


class Saving(NamedTuple):
    """What becomes of the KV of a request that has ended."""

    accepted: int
    """The longest hit on the prompt that the request's saves make possible, in tokens."""
    kept: Kept
    seconds_left: float
    """See `RequestLabels`."""
    in_memory: bool


def receipt(request: "Request", sources: Sources, saving: Saving, plan: GroupPlan) -> dict[str, Any] | None:
    """The parameters for the request's answer."""
    if request in _answered:
        return None
    _answered.add(request)
    # Some models compute the end of a hit again.
    local = min(sources.local, sources.hit)
    loaded = min(sources.loaded, sources.hit - local)
    from_disk = None if sources.from_disk is None else min(sources.from_disk, loaded)
    # A hold also leases blocks that this engine may not save. Only a load proves that the store has those.
    kept = min(saving.kept.tokens, max(saving.accepted, local + loaded if loaded else 0))
    fields = {
        "tokens": sources.tokens,
        "from_vllm": local,
        "from_store": loaded,
        "from_memory": None if from_disk is None else loaded - from_disk,
        "from_disk": from_disk,
        "from_other_connector": sources.hit - local - loaded,
        "computed": sources.tokens - sources.hit,
        "reason": _reason(sources, plan),
        "accepted_tokens": saving.accepted,
        "in_memory": saving.in_memory,
        "kept_tokens": kept,
        "kept_s": round(saving.kept.seconds, 3) if kept else 0.0,
        "expires_in_s": None if saving.seconds_left == math.inf else round(saving.seconds_left, 3),
    }
    return {KEY: fields}


def _reason(sources: Sources, plan: GroupPlan) -> str:
    if sources.reason in TOLD:
        return sources.reason.name.lower()
    is_full = sources.hit >= plan.longest_hit(sources.tokens - 1)  # through another connector, or within a block
    return Reason.FULL_HIT.name.lower() if is_full else NO_HIT
