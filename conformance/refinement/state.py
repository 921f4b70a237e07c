"""kvledger's state, abstracted, against the model's variables.

Both sides are brought into one form, a `View`, and compared field by field. Two things are looked at through a coarser
eye. Generation numbers: only whether a job belongs to its request's current generation. Where the budget is smaller than
the pool, frontier and retry: what is still to be stored. kvledger does not look at a request while the budget is used up,
the model does, and notes what it passes over. The marks are compared block by block (`_fitting_marks`).
"""

from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from conformance.model import story
from conformance.refinement import words
from conformance.refinement.adapter import LedgerAdapter
from conformance.refinement.core import Adapter
from conformance.refinement.world import State
from kvledger.protocol import LedgerView, OpenJobView, RankView, TrackerView

LIVES = {
    "queued": "queued",
    "running": "running",
    "copied": "copied",
    "sending": "copied",
    "quarantined": "quarantined",
    "refused": "refused",
}
LOADS = {"loaded": "none"}
"""The model does not keep that a load has arrived."""


@dataclass(frozen=True, slots=True)
class View:
    """What is compared. Each field has its words in `words.FIELDS`."""

    references: tuple[int, ...]
    next_job: int
    open_jobs_and_who_reported: dict[int, frozenset[int]]
    who_copied: dict[int, frozenset[int]]
    jobs: dict[int, tuple[Any, ...]]
    """Kind, blocks, hashes; of a store its block indices; whether it is of its request's current generation."""
    pins: dict[int, frozenset[int]]
    known_stored: frozenset[str]
    mute: bool
    trackers: dict[str, tuple[Any, ...]]
    """Frontier and retry (or what is to be stored), how often each block has been given back for a retry, load."""
    requests_whose_hit_failed: frozenset[str]
    jobs_of_steps: list[frozenset[int]]
    """Of each step in flight, the oldest first."""
    found_by_a_lookup: dict[tuple[int, str], Any]
    """Content under the key that kvledger makes of a hash now."""
    held_by_ranks: list[frozenset[int]]
    jobs_of_ranks: list[dict[int, str]]
    unread_reports: list[dict[int, tuple[int, ...]]]
    """Bad block indices, `NO_STORE` first if the store was away."""
    untold_copies: list[frozenset[int]]


KeyEpoch = Callable[[int], int]


def epoch_of_key(epoch: int) -> int:
    """The epoch in the key of an object (the model's `KeyOf`)."""
    return epoch


_views: dict[tuple[int, KeyEpoch, bool], tuple[State, View]] = {}


def model_view(state: State, key_epoch: KeyEpoch, coarse: bool) -> View:
    """The model's side; computed once per state."""
    known = _views.get((id(state), key_epoch, coarse))
    if known is None:
        known = _views[id(state), key_epoch, coarse] = (state, _model_view(state, key_epoch, coarse))
    return known[1]


def forget_views() -> None:
    """Give the memory back (after a graph)."""
    _views.clear()


def _model_view(state: State, key_epoch: KeyEpoch, coarse: bool) -> View:
    live = {j: e for j, e in enumerate(state["ledger"], 1) if e["state"] == "live"}
    jobs = {}
    for j in live:
        job = state["job"][j - 1]
        if job["kind"] == "none":  # the model forgets the message of a job that every rank is through with
            continue
        items = story.items(job)
        indices = tuple(i - 1 for i, _, _ in items) if job["kind"] == "store" else ()
        current = state["tracker"][job["request"] - 1]["generation"] == job["generation"]
        names = tuple(h.encode() for _, _, h in items)
        jobs[j] = (job["kind"], tuple(b for _, b, _ in items), names, indices, current)
    return View(
        references=tuple(state["refCount"]),
        next_job=state["nextJob"],
        open_jobs_and_who_reported={j: frozenset(k - 1 for k in e["reported"]) for j, e in live.items()},
        who_copied={j: frozenset(k - 1 for k in e["copiedOrAbandoned"] - e["reported"]) for j, e in live.items()},
        jobs=jobs,
        pins={j: e["held"] for j, e in live.items()},
        known_stored=state["knownStored"],
        mute=state["mute"],
        trackers={
            str(r): (
                *_to_store(
                    t["frontier"],
                    frozenset(i - 1 for i in t["retry"]),
                    coarse,
                    state["prompt"][r - 1],
                    state["knownStored"],
                ),
                {i: n for i, n in enumerate(t["attempts"]) if n},
                LOADS.get(t["load"], t["load"]),
            )
            for r, t in enumerate(state["tracker"], 1)
            if t["generation"]
        },
        requests_whose_hit_failed=frozenset(str(r) for r, gone in enumerate(state["hitFailed"], 1) if gone),
        jobs_of_steps=[step["jobs"] for step in state["pipeline"] if step["inFlight"]],
        held_by_ranks=[frozenset(j for j, e in enumerate(row, 1) if e["state"] == "held") for row in state["rankJob"]],
        jobs_of_ranks=[
            {j: LIVES[e["state"]] for j, e in enumerate(row, 1) if e["state"] in LIVES} for row in state["rankJob"]
        ],
        unread_reports=[
            {j: tuple(sorted(e["bad"])) for j, e in enumerate(row, 1) if e["state"] == "ready"}
            for row in state["rankJob"]
        ],
        untold_copies=[
            frozenset(j for j, e in enumerate(row, 1) if e["state"] == "copied") for row in state["rankJob"]
        ],
        found_by_a_lookup={
            (k, h): None if content[0] == "none" else content
            for k, shard in enumerate(state["store"])
            for (h, e), content in shard.items()
            if e == key_epoch(state["epoch"])
        },
    )


def code_view(adapter: Adapter, ledger: LedgerView, model: View) -> View:
    """kvledger's side; `model` says only which hashes and keys there are."""
    ranks = [adapter.rank_view(k) for k in range(adapter.ranks)]
    letters = {h for _, h in model.found_by_a_lookup}
    return View(
        references=tuple([b.ref_cnt for b in adapter.pool.blocks[1:]][: len(model.references)]),
        next_job=ledger.next_job,
        open_jobs_and_who_reported={j: e.rep for j, e in ledger.led.items()},
        who_copied={j: e.cop for j, e in ledger.led.items()},
        jobs={j: _job(ledger, e) for j, e in ledger.led.items() if j in model.jobs or j not in model.pins},
        pins={j: frozenset(e.held) for j, e in ledger.led.items()},
        known_stored=frozenset(h for h in letters if h.encode() in ledger.known),
        mute=adapter.ledger.mute,
        trackers={r: _tracker(adapter, r, t, ledger.known) for r, t in ledger.trk.items()},
        requests_whose_hit_failed=ledger.nohit,
        jobs_of_steps=[frozenset(job.job_id for job in plan.jobs) for plan in adapter.pipe],
        found_by_a_lookup={(k, h): adapter.stored(k, h.encode()) for k, h in model.found_by_a_lookup},
        held_by_ranks=[rank.held for rank in ranks],
        **_of_ranks(adapter, ranks, model),
    )


def _of_ranks(adapter: Adapter, ranks: Sequence[RankView], model: View) -> dict[str, Any]:
    """Real threads run ahead of the model, up to their next call. `ConnectorAdapter` compares what its ranks say instead."""
    if not isinstance(adapter, LedgerAdapter):
        return {name: getattr(model, name) for name in ("jobs_of_ranks", "unread_reports", "untold_copies")}
    return {
        "jobs_of_ranks": [
            {j: life.value for j, life in rank.lives.items()} | dict.fromkeys(rank.refused, "refused") for rank in ranks
        ],
        "unread_reports": [{r.job_id: adapter.bad_indices(r) for r in rank.ready} for rank in ranks],
        "untold_copies": [frozenset(c.job_id for c in rank.copied) for rank in ranks],
    }


def _to_store(
    frontier: int, retry: frozenset[int], coarse: bool, prompt: Sequence[Any], known: Container[Any]
) -> tuple[Any, ...]:
    """Frontier and retry; with the coarser eye the blocks that are neither issued nor believed stored."""
    if not coarse:
        return frontier, retry
    return (frozenset(i for i in {*range(frontier, len(prompt)), *retry} if prompt[i] not in known),)


def _tracker(adapter: Adapter, name: str, tracker: TrackerView, known: frozenset[bytes]) -> tuple[Any, ...]:
    most = adapter.bounds.max_attempts  # the code counts the failure that ends it, too
    tries = {i: min(n, most) for i, n in tracker.att.items() if most}
    prompt = adapter.requests[name].block_hashes
    to_store = _to_store(tracker.front, tracker.retry, adapter.coarse, prompt, known)
    return (*to_store, tries, LOADS.get(tracker.load.value, tracker.load.value))


def _job(ledger: LedgerView, entry: OpenJobView) -> tuple[Any, ...]:
    job, tracker = entry.job, ledger.trk.get(entry.req)
    current = tracker is not None and tracker.gen == job.generation
    return (job.kind.value, job.block_ids, job.hashes, entry.items, current)


def differences(adapter: Adapter, state: State, key_epoch: KeyEpoch = epoch_of_key, *, marks: bool = True) -> list[str]:
    """Where kvledger's state differs from the model's."""
    model = model_view(state, key_epoch, adapter.coarse)
    side = adapter.side.view()
    code = code_view(adapter, side.ledger, model)
    if code == model:
        return _wrong_marks(adapter, side.mark, state) if marks else []
    return words.of_views(code, model)


def _wrong_marks(adapter: Adapter, marks: Mapping[int, str], state: State) -> list[str]:
    return [
        words.of_mark(block, found, mark["state"], fitting)
        for block, mark in enumerate(state["mark"], 1)
        if (found := marks.get(block, "none")) not in (fitting := _fitting_marks(adapter, block, mark["state"]))
    ]


def _fitting_marks(adapter: Adapter, block: int, in_model: str) -> tuple[str, ...]:
    """The statuses that the block's mark may have in the code. The code never confirms more than the model does."""
    if in_model == "void":  # the model knows at once that a promise is void; the code may need an output to see that
        return "promised", "void", "none"
    if not adapter.pool.blocks[block].is_promised:  # a partly filled block, or the target of an aborted load
        return ("none",)
    if in_model == "confirmed" and block in adapter.just_loaded:  # see `ConfirmBlocks`
        return ("promised",)
    return (in_model,)


def answers(adapter: Adapter, state: State) -> list[str]:
    """Where the answers that kvledger gives to core differ from the model's `HasPending…`."""
    live = [e for e in state["ledger"] if e["state"] == "live"]
    stores = [e for e, job in zip(state["ledger"], state["job"], strict=True) if e in live and job["kind"] != "load"]
    pins = {b: sum(b in e["held"] for e in stores) for e in stores for b in e["held"]}
    frees = not state["stalled"] and any(state["refCount"][b - 1] == count for b, count in pins.items())
    wrong = []
    if adapter.side.has_pending_block_frees() != frees:
        wrong.append(words.of_answer("has_pending_block_frees", model=frees))
    has_work = bool(live) or (adapter.bounds.slides and adapter.upkeep.has_uses)
    if adapter.side.has_open_jobs() != has_work:
        wrong.append(words.of_answer("has_pending_push_work", model=has_work))
    return wrong
