"""What every KV connector must keep, each with a name, one sentence and a remedy, and how a breach is raised."""

from collections.abc import Mapping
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
REMEDIES: dict[str, str] = {
    "blocks-held-during-dma": "Pin a save's blocks in the pool from bind_gpu_block_pool until every rank has read them, or "
    "wait for the save in handle_preemptions; report a load in get_finished only when nothing moves any more.",
    "no-write-under-dma": "Let each transfer wait for a CUDA event from wait_for_save or start_load_kv, and neither reuse "
    "its memory nor report it in get_finished while its bytes may still move, even after a timeout.",
    "stored-bytes-right": "Save only full blocks from the request's current block table, behind a CUDA event from "
    "wait_for_save, pinned through bind_gpu_block_pool, and never after a failed load or forward pass.",
    "load-errors-complete": "Check the result of every key, and return each block that did not arrive from "
    "get_block_ids_with_load_errors, no later than get_finished reports the load.",
    "computes-on-right-bytes": "Load into the blocks that update_state_after_alloc gives behind vLLM's own hit, under keys "
    "that tell the ranks apart, and report the load in get_finished only when its last copy has ended.",
    "outputs-right": "Leave the last token out of the hit in get_num_new_matched_tokens, and load asynchronously, so that "
    "get_block_ids_with_load_errors comes before any token is computed.",
    "references-exact": "Match each touch of the pool from bind_gpu_block_pool with exactly one free_blocks, in "
    "update_connector_output after the last rank's report.",
    "one-completion-per-load": "Begin a load only if update_state_after_alloc has external tokens, and let each rank return "
    "its request id from get_finished exactly once, also after a failure or an abort.",
    "engine-alive": "Let no hook raise the store's errors or wait for it without a limit, and expect request_finished in "
    "any state, even before a request's first step or during its load.",
    "goes-idle": "Report every transfer, also a failed one, count saves by job and not by request id, and return True from "
    "has_pending_push_work exactly while a report is missing.",
    "bounded-pins": "Copy blocks to host memory before the put, or limit the blocks that build_connector_meta pins and "
    "put off the other saves.",
    "bounded-retries": "After a request's load has failed, let get_num_new_matched_tokens offer it no hit, so that it is "
    "computed.",
    "nothing-stale-after-reset": "Let reset_cache begin a new generation of keys, in which no earlier lookup, save or "
    "block takes part, or else return False.",
    "store-is-used": "Save each full block in build_connector_meta, also after a preemption or a failed put, make up for "
    "a skipped save by request_finished, and look up the same keys in get_num_new_matched_tokens.",
    "no-call-after-close": "In shutdown, stop your threads and wait for their calls before you close the store's handle.",
    "wrong-objects-refused": "Store a checksum of key and bytes with each object, and return the blocks of an object that "
    "fails it from get_block_ids_with_load_errors.",
    "refines-the-model": "Find the hook in the story's last step, and change it or the model in spec/ until they agree.",
}
"""For each property, what usually mends it."""
PAIR_REMEDIES: dict[str, str] = {
    "blocks-held-during-dma": "Let the prefiller keep its blocks by returning True from request_finished, and report "
    "finished_sending in get_finished only when no decoder reads them or may still begin to.",
    "no-write-under-dma": "Report finished_sending and finished_recving in get_finished only when the transfer's bytes "
    "have stopped, also after an abort, a timeout or the end of a lease.",
    "load-errors-complete": "Let the decoder return the blocks of a read that has failed or outlasted its lease from "
    "get_block_ids_with_load_errors, no later than get_finished reports the load.",
    "computes-on-right-bytes": "Let the prefiller return True from request_finished, and let the decoder renew the lease "
    "or return the blocks from get_block_ids_with_load_errors if it has ended before the read.",
    "references-exact": "Report finished_sending in get_finished exactly once on each rank, and only for a request for "
    "which request_finished has returned True.",
    "engine-alive": "Let no hook raise the peer's errors, and report finished_sending in get_finished only once and after "
    "request_finished has returned True, even if a notice comes after the lease's end.",
    "goes-idle": "Let the decoder tell the prefiller when it will not read, as after an abort in request_finished, and let "
    "the prefiller report finished_sending in get_finished on that notice or when the lease ends.",
    "bounded-pins": "Give the blocks that request_finished keeps a lease, and report finished_sending in get_finished "
    "when it ends.",
    "store-is-used": "Return the prefiller's blocks and address as kv_transfer_params from request_finished, and offer "
    "them in the decoder's get_num_new_matched_tokens.",
}
"""The remedies that differ for a connector between two engines, a prefiller and a decoder."""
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


def remedy(name: str, shape: Mapping[str, Any]) -> str:
    """The sentence that says how to mend a property. `shape` is that of the finding."""
    return (REMEDIES | PAIR_REMEDIES if shape.get("prefill_engine") else REMEDIES)[name]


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
