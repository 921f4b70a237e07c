"""The name and the remedy of each cause."""

import re
from typing import NamedTuple

from kvledger.misses.causes import Cause, Position


class Words(NamedTuple):
    label: str
    finding: str = ""
    """Goes on from "12% of the prefill"."""
    remedy: str = ""
    """Empty if nobody can avoid this prefill."""


ONE_PLACE = (
    "Compare two prompts of one conversation there. "
    "Move a time or an id to the prompt's end, and keep tools and documents in one order."
)
REMOVED_TEXT = (
    "A client or the chat template removes text, such as old reasoning or old turns. "
    "Keep that text, or remove more of it at once and less often."
)
_WORDS = {
    (Cause.NEW, ""): Words("new text"),
    (Cause.NEW, "or_changed"): Words("new text, or behind a change"),
    (Cause.EVICTED, ""): Words(
        "evicted",
        "repeats prompts that the store no longer had",
        "Give the store more memory or a disk tier; `kvledger plan` shows what each size gains. "
        "If the store is not full, look for failed saves with `kvledger watch`.",
    ),
    (Cause.EVICTED, "or_in_other_engine"): Words(
        "only in another engine, or evicted",
        "repeats prompts that another engine had not written back, or that the store no longer had",
        "With write-back, a request misses what only another engine has, or had before a restart. "
        "Keep each conversation on one engine, or set write_policy: write_through; `kvledger plan` compares policies and sizes.",
    ),
    (Cause.EVICTED, "or_not_written_back"): Words(
        "evicted, or not written back in time",
        "repeats prompts that the store no longer had, or that vLLM had evicted before their write-back",
        "If the store is full, give it more memory or a disk tier. Otherwise set write_policy: write_through. "
        "`kvledger plan` compares policies and sizes.",
    ),
    (Cause.CHANGED, ""): Words(
        "behind a change",
        "follows changes at many positions of otherwise equal prompts",
        "Let each turn only append to the previous prompt. "
        "Look for text that a client rewrites or moves, such as reasoning, reminders, tools or documents.",
    ),
    (Cause.NEVER_STORED, "answer"): Words(
        "never stored: earlier answers",
        "repeats the model's own answers, which the engines do not store",
        "Set save_decode_cache: true, or send all turns of a conversation to one engine.",
    ),
    (Cause.NEVER_STORED, "concurrent"): Words(
        "never stored: concurrent",
        "repeats prompts that another request was still computing",
        "Send requests with the same prefix to one engine, or send one of them ahead of the others.",
    ),
    (Cause.NEVER_STORED, "forbidden"): Words(
        "never stored: saves were forbidden",
        "repeats prompts that an engine was not allowed to store",
        "Check the engines' kv_role and faults, and the request options store and max_store_tokens.",
    ),
    (Cause.OTHER_KEYS, "weights"): Words(
        "other weights",
        "repeats prompts that were computed with other weights, or in another namespace",
        "That is right after new weights, or after a reset of the connector. "
        "Otherwise compare the engines' namespaces (docs/reference/sharing.md#the-namespace).",
    ),
    (Cause.OTHER_KEYS, "adapter"): Words(
        "other adapter",
        "repeats prompts that were computed with another adapter",
        "Different adapters cannot share hits. "
        "Keep a conversation on one adapter, and give an adapter the same name and path on all engines.",
    ),
    (Cause.OTHER_KEYS, "salt"): Words(
        "other cache_salt",
        "repeats prompts that were computed with another cache_salt",
        "That is right for clients that must not share hits. Give all other requests the same cache_salt.",
    ),
}
_FAILED_LOADS = "Look for warnings about failed loads in the engines' logs, and run `kvledger doctor`."
LOAD_REMEDIES = {
    "no_state": "Let requests name the end of their shared prefix with the option shared_prefix_tokens.",
    "no_answer": "The store has not answered lookups in time. Run `kvledger doctor`.",
    "too_short": "Lower min_load_tokens.",
    "too_slow": "Loads were slower than computing. Check the network, or set decline_slow_loads: false.",
    "disk_too_slow": "The disk was slower than computing. Give the store more memory or a faster disk.",
    "too_many_loads": "Raise max_loads_in_flight.",
    "load_failed": _FAILED_LOADS,
    "blocks_reserved": _FAILED_LOADS,
    "request_option": "Remove load: false and wrong options from the requests' kv_transfer_params.",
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
    return Words(f"stored, but not loaded: {reason}", f"was stored, but not loaded ({reason})", remedy)


def where(position: Position) -> str:
    if position.is_exact:
        return f"at token {position.first:,}"
    return f"between tokens {position.first:,} and {position.end:,}"


def printable(name: str) -> str:
    """A name from a record must not control a terminal, or become a formula in a plot."""
    return re.sub(r"[^\w .-]", "?", name[:32], flags=re.ASCII)
