"""The name and the remedy of each cause."""

import re
from datetime import UTC, datetime
from typing import NamedTuple

from kvledger.analysis.misses.causes import NO_ANSWER, PASSAGES, Cause, Pattern, Position


class Words(NamedTuple):
    label: str
    finding: str = ""
    """Goes on from "12% of the prefill"."""
    remedy: str = ""
    """Empty if nobody can avoid this prefill."""


ONE_PLACE = (
    "Compare the two example prompts at that position. Put the fixed text first, "
    "and move whatever varies, such as a time, an id, a user's name or the question, after it."
)
CHANGE_REMEDIES = {
    Pattern.REORDERED: (
        "The prompts switch between arrangements of the same text. "
        "Keep tools and documents in one order, and move anything else that varies to the end."
    ),
    Pattern.NEW_BEGINNING: (
        "These requests resend a conversation with a different beginning, as summary requests often do. "
        "Keep the conversation's system prompt, tools and turns, and append the new instruction at the end."
    ),
    Pattern.REMOVED: (
        "A client or the chat template removes text, such as old reasoning, tool results or turns. "
        "Keep that text, or remove it less often and in larger steps."
    ),
}
ABOUT_PASSAGES = (
    "is text that also appeared in prompts with different content, as retrieved documents do. "
    "A prefix cache cannot reuse such text, unless nearly every prompt contains it and you can move it to the front."
)
LOST = (
    "More memory would not have prevented this. Check whether the master or a storage node restarted at that time, "
    "or someone ran `kvledger clear`. A disk tier keeps the cache across restarts."
)
TOO_EARLY = (
    "The logged requests were too few to fill the store, and the logs cannot tell why these prompts were gone. "
    "Use `kvledger watch` to look for failed saves, and to see whether engines without a request log fill the store."
)
SIZE_UNKNOWN = (
    "The logs do not include the store's size, so they cannot tell evictions from restarts or failed saves. "
    "If `kvledger watch` shows that the store is full, give it more memory or a disk tier."
)
_WORDS = {
    (Cause.NEW, ""): Words("new text"),
    (Cause.NEW, "or_changed"): Words("new text, or after a change"),
    (Cause.EVICTED, ""): Words(
        "evicted or lost",
        "repeats prompts that the store no longer had",
        "Give the store more memory or a disk tier; `kvledger plan` shows what each size would gain. "
        "If the store is not full, look for restarts, and for failed saves in `kvledger watch`.",
    ),
    (Cause.EVICTED, "or_in_other_engine"): Words(
        "only in another engine, or evicted",
        "repeats prompts that another engine had not written back, or that the store no longer had",
        "With write-back, a request misses anything that only another engine holds, or held before a restart. "
        "Use sticky routing, or set write_policy: write_through; `kvledger plan` compares policies and sizes.",
    ),
    (Cause.EVICTED, "or_not_written_back"): Words(
        "evicted, or not written back in time",
        "repeats prompts that the store no longer had, or that vLLM evicted before they were written back",
        "The logs cannot tell which. If the store is full, give it more memory or a disk tier. If it is not, and it has not "
        "restarted, set write_policy: write_through. `kvledger plan` compares policies and sizes.",
    ),
    (Cause.CHANGED, ""): Words(
        "after a change",
        "is known text that comes after a change",
        "Make each turn only append to the previous prompt. "
        "Look for text that a client rewrites or moves, such as reasoning, reminders or tool results.",
    ),
    (Cause.CHANGED, PASSAGES): Words("seen in different prompts"),
    (Cause.NEVER_STORED, "answer"): Words(
        "never stored: earlier responses",
        "repeats the model's own responses, which the engines do not save",
        "Set save_decode_cache: true, or send all turns of a conversation to the same engine.",
    ),
    (Cause.NEVER_STORED, "concurrent"): Words(
        "never stored: concurrent",
        "repeats prompts that another request was still computing",
        "Send requests with the same prefix to the same engine, or send one of them ahead of the others.",
    ),
    (Cause.NEVER_STORED, "forbidden"): Words(
        "never stored: saves not allowed",
        "repeats prompts that an engine was not allowed to save",
        "Check the engines' kv_role, the errors in their logs, the request options store and max_store_tokens, "
        "and whether these prompts are larger than the store.",
    ),
    (Cause.OTHER_KEYS, "weights"): Words(
        "different weights",
        "repeats prompts that were computed with different weights, or in a different namespace",
        "This is expected after a weight update or a reset of the connector. "
        "Otherwise, compare the engines' namespaces (docs/reference/sharing.md#the-namespace).",
    ),
    (Cause.OTHER_KEYS, "adapter"): Words(
        "different adapter",
        "repeats prompts that were computed with a different LoRA adapter",
        "Different adapters cannot share the cache. "
        "Keep each conversation on one adapter, and give an adapter the same name and path on all engines.",
    ),
    (Cause.OTHER_KEYS, "salt"): Words(
        "different cache_salt",
        "repeats prompts that were computed with a different cache_salt",
        "This is expected for clients that must not share the cache. Give all other requests the same cache_salt.",
    ),
    (Cause.OTHER_KEYS, "period"): Words(
        "expired",
        "repeats prompts that were saved in another period of max_age_s",
        "More memory would not help. Raise max_age_s if you may, and give all engines the same value and the same time.",
    ),
    (Cause.OTHER_KEYS, "disk"): Words(
        "different retention",
        "repeats prompts that were saved with another value of the option disk",
        "Have all turns of a conversation ask for in_memory or disk: false, or none of them.",
    ),
}
_FAILED_LOADS = "Look for warnings about failed loads in the engines' logs, and run `kvledger doctor`."
LOAD_REMEDIES = {
    "no_state": "Have requests mark the end of their shared prefix with the option shared_prefix_tokens.",
    NO_ANSWER: "The store did not answer lookups in time. Check the master's log, and run `kvledger doctor`.",
    "too_short": "Lower min_load_tokens.",
    "too_slow": "Loading was slower than computing. Check the network, or set decline_slow_loads: false.",
    "disk_too_slow": "The disk was slower than computing. Give the store more memory or a faster disk.",
    "too_many_loads": "Raise max_loads_in_flight.",
    "load_failed": _FAILED_LOADS,
    "blocks_reserved": _FAILED_LOADS,
    "request_option": "Remove load: false and any invalid options from the requests' kv_transfer_params.",
    "needs_all_tokens": "Ask for prompt_logprobs only where you need them.",
    "unknown_input": "The engines' logs say why kvledger cannot identify these adapters or media.",
    "loads_off": "Set enable_lookup: true.",
    "loads_stopped": "Fix the error in the engine's log, and restart the engine.",
}


def words_of(cause: Cause, detail: str) -> Words:
    if cause is not Cause.NOT_LOADED:
        return _WORDS[cause, detail]
    reason = printable(detail)
    remedy = LOAD_REMEDIES.get(detail, "docs/guides/troubleshooting.md#why-a-request-did-not-hit explains this reason.")
    return Words(f"not loaded: {reason}", f"repeats earlier prompts, but was not loaded ({reason})", remedy)


def where(position: Position) -> str:
    if position.is_exact:
        return f"at token {position.first:,}"
    return f"between tokens {position.first:,} and {position.end:,}"


def when(*times_ms: float, joint: str = "and") -> str:
    """Such as "2027-01-02 09:30:00.250 and 09:30:07.100 UTC". The date is repeated only if it differs."""
    try:
        moments = [datetime.fromtimestamp(ms / 1000, UTC).isoformat(" ", "milliseconds")[:23] for ms in times_ms]
    except (ValueError, OverflowError, OSError):  # a request log may have any number
        return f" {joint} ".join(f"{ms:.0f}" for ms in times_ms) + " ms"
    first, *others = moments
    return f" {joint} ".join([first, *(moment.removeprefix(first[:11]) for moment in others)]) + " UTC"


def printable(name: str) -> str:
    """A name from a request log must not control a terminal, or become a formula in a plot."""
    return re.sub(r"[^\w .-]", "?", name[:32], flags=re.ASCII)
