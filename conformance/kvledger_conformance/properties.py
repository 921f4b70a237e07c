"""What every KV connector must keep, each with a name and one sentence, and how a breach is raised."""

from typing import Any

PROPERTIES: dict[str, str] = {
    "blocks-held-during-dma": "No block that a transfer in flight reads or writes is free or has been given to anyone "
    "else. A copy out of a block into host memory must end before the block's next owner writes.",
    "no-write-under-dma": "Memory that a transfer reads or writes, KV blocks or others, is written by nobody else meanwhile: "
    "no forward, no copy, no other transfer.",
    "stored-bytes-right": "The bytes stored under a key are the KV of exactly the tokens that the key stands for.",
    "load-errors-complete": "What a load did not provably bring is reported before the request computes on it.",
    "computes-on-right-bytes": "No request computes on KV that is not its own prefix's.",
    "outputs-right": "Every request gets the tokens that its prompt leads to.",
    "references-exact": "A block has as many references as owners; back to none when the engine is idle.",
    "one-completion-per-load": "Each rank reports each load once: not twice, not never, not unasked.",
    "engine-alive": "No hook raises, whatever core may do in this order.",
    "goes-idle": "When the store answers, the engine goes idle within a bounded number of steps, and not before all "
    "references are back.",
    "bounded-pins": "While the store is silent, requests that need no store still finish.",
    "bounded-retries": "A load that keeps failing is not offered to the same request for ever.",
    "nothing-stale-after-reset": "After a successful reset of connector and cache nothing older is served.",
    "store-is-used": "What was computed while the store worked is loaded by the next request that needs it, not computed "
    "again; also some time after the store has failed.",
    "no-call-after-close": "The store's handle is not used after it was closed.",
    "wrong-objects-refused": "If the store swaps or tears an object, or flips a bit in it, no request computes on that "
    "object. This needs a checksum, so your own connector is held to it only with `--damage`.",
    "refines-the-model": "kvledger only: its own state satisfies what its TLA+ model proves.",
}
CONTRACT = tuple(name for name in PROPERTIES if name != "refines-the-model")
"""The properties of the contract level, which every connector is held to."""
NEED_THE_STORE = (
    "blocks-held-during-dma",
    "no-write-under-dma",
    "stored-bytes-right",
    "load-errors-complete",
    "bounded-pins",
    "bounded-retries",
    "no-call-after-close",
)
"""The properties that the suite checks by watching the calls to its store, or by failing them."""
WRONG_KV = frozenset(
    {
        "stored-bytes-right",
        "load-errors-complete",
        "computes-on-right-bytes",
        "outputs-right",
        "nothing-stale-after-reset",
    }
)
"""The properties that a damaged object would break. Such a breach counts as `wrong-objects-refused` alone."""


class Violation(AssertionError):
    """A property was broken. `story` tells how, `timeline` shows it (see `suite/timeline.py`); `script` replays it on an engine of
    this `shape` (see `Driver.do`). If the cause lies in vLLM, `vllm_bug` names it."""

    shape: Any

    def __init__(self, name: str, what: str, vllm_bug: str = "") -> None:
        if name not in PROPERTIES:
            raise KeyError(f"unknown property {name!r}")
        super().__init__(f"{name}: {what}")
        self.name = name
        self.what = what
        self.vllm_bug = vllm_bug
        self.script: list[dict[str, Any]] = []
        self.story = ""
        self.timeline: dict[str, Any] = {}


class Impossible(Exception):
    """The action cannot happen in this state or with this connector, so the script gives no verdict."""


class SuiteError(Exception):
    """The suite itself failed. That says nothing about the connector."""


def require(possible: object, otherwise: str) -> None:
    """Raise `Impossible`, with the reason, unless an action is possible."""
    if not possible:
        raise Impossible(otherwise)
