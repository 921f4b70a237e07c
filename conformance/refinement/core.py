"""The part of vLLM's scheduler on a trace of the model: it gives and takes blocks, and calls kvledger's scheduler side.

vLLM's choices (which block, which request, what arrived, how long something takes) are taken from the edge. What kvledger
decides is not: what it offers, emits, pins, releases, retries and refuses. Subclasses add the ranks and the store.
"""

import abc
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Protocol

from vllm.v1.request import Request

from conformance.refinement import world
from conformance.refinement.world import BLOCK_SIZE, NO_STORE, Bounds, Divergence, State
from kvledger.errors import ProtocolError
from kvledger.protocol import Job, Ledger, PinTable, RankView, Report, Result, StepPlan
from kvledger.protocol.views import SideView
from kvledger.scheduler.upkeep import Upkeep

UNTOLD = frozenset({"SlideOut", "BecomeCalm"})
"""Actions for which vLLM calls no hook."""


class TourPins(PinTable):
    """A budget that is closed while the model's bounds allow no job."""

    closed = False

    def fits(self, chosen: int, block_id: int) -> bool:
        return not self.closed and super().fits(chosen, block_id)

    def all_fit(self, blocks: int) -> bool:
        return not self.closed and super().all_fit(blocks)


class Side(Protocol):
    """What vLLM's scheduler asks of kvledger, under the names of `SchedulerSide`."""

    def match(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]: ...
    def admitted(self, request: Any, num_external_tokens: int) -> object: ...
    def build_step(self, output: Any) -> StepPlan: ...
    def finished(self, request: Any) -> None: ...
    def reset(self, *, refused: bool) -> bool: ...
    def has_pending_block_frees(self) -> bool: ...
    def has_open_jobs(self) -> bool: ...
    def view(self) -> SideView: ...


class Adapter(abc.ABC):
    """kvledger along the model's edges. The method `do_X` performs the action X. Ranks count from 0 here."""

    side: Side
    ledger: Ledger
    pins: TourPins
    upkeep: Upkeep
    """With sliding layers, it asks for one more step after a request, to pass on what the request has used. The model does not."""

    def __init__(self, state: State, bounds: Bounds) -> None:
        self.bounds = bounds
        self.ranks = len(state["rankJob"])
        self.blocks = len(state["refCount"])
        self.coarse = bounds.max_pinned < self.blocks
        """Whether frontier and retry are looked at together (`state.py`)."""

    def reset(self) -> None:
        """Back to the initial state."""
        self.now = 1.0
        self.pool = world.Pool(self.blocks)
        self.requests: dict[str, Request] = {}
        self.tables: dict[str, list[int]] = {}
        self.pipe: list[StepPlan] = []
        """The plan of each step in flight, the oldest step first."""
        self._schedules: list[world.StepOutput] = []
        self.jobs: dict[int, Job] = {}
        self.indices: dict[int, list[int]] = {}
        """Per job: the model's block index of each position."""
        self.just_loaded: dict[int, int] = {}
        """Each loaded block, with the number of outputs until that of the next step that core schedules."""
        self._build_kvledger()
        self.epochs = [self.ledger.epoch]

    @abc.abstractmethod
    def _build_kvledger(self) -> None:
        """Make a new scheduler side and new ranks."""

    @abc.abstractmethod
    def _launch(self, plan: StepPlan) -> None:
        """A step is on its way to the ranks."""

    @abc.abstractmethod
    def _deliver(self, schedule: world.StepOutput | None, before: State, after: State) -> None:
        """Hand the output of the oldest step to the scheduler side. A lost step has only reports, and no `schedule`."""

    @abc.abstractmethod
    def stored(self, k: int, name: bytes) -> Any:
        """What the store has for rank `k` under the key that kvledger makes of this hash now; None if nothing."""

    @abc.abstractmethod
    def rank_view(self, k: int) -> RankView:
        """The ledger of rank `k` in the model's words."""

    # -- edges -------------------------------------------------------------

    def do(self, action: str, before: State, after: State) -> None:
        """Perform one edge.

        Raises:
            Divergence: kvledger refuses it, does something else, or there is no such action here.
        """
        method = (lambda *_: None) if action in UNTOLD else getattr(self, "do_" + action, None)
        if method is None:
            raise Divergence(f"the adapter does not know the action {action}")
        try:
            for name, old, new in _tables(before, after):  # core gives blocks before the connector hears of it
                more = Counter(filter(None, new)) - Counter(old)
                self.pool.touch(self.pool.blocks[b] for b in more.elements())
                if more:
                    self.tables[name] = new
            method(before, after)
        except ProtocolError as error:
            why = str(error)
            if error.rank is not None:  # a trace counts ranks from 1
                why = f"{why.removesuffix(f'{error.rank})')}{error.rank + 1})"
            raise Divergence(f"{action} is refused: {why}") from error
        for name, old, new in _tables(before, after):  # and takes blocks afterwards
            less = Counter(filter(None, old)) - Counter(new)
            self.pool.free_blocks(self.pool.blocks[b] for b in less.elements())
            self.tables[name] = new

    # -- the scheduler process ---------------------------------------------

    def do_Arrive(self, before: State, after: State) -> None:  # noqa: N802 - the model's name
        r = changed(before["status"], after["status"])
        name = str(r + 1)
        self.requests[name] = world.new_request(name, [name_of(h) for h in after["prompt"][r]])

    def do_Compute(self, before: State, after: State) -> None:  # noqa: N802
        name = _scheduled(before, after)
        done = before["fullBlocks"][int(name) - 1]
        self._allocate(before, after, name, done)
        self._compute(before, after, name, done)

    def do_AdmitCompute(self, before: State, after: State) -> None:  # noqa: N802
        name = _scheduled(before, after)
        request, local = self.requests[name], len(self.tables[name]) - 1
        self.side.match(request, local * BLOCK_SIZE)  # whatever it offers, core does not accept it
        self._allocate(before, after, name, local)
        self.side.admitted(request, 0)
        self._compute(before, after, name, local)

    def do_AdmitLoad(self, before: State, after: State) -> None:  # noqa: N802
        name = _scheduled(before, after)
        local = after["fullBlocks"][int(name) - 1]
        request, wanted = self.requests[name], len(self.tables[name]) - local
        offered, waits = self.side.match(request, local * BLOCK_SIZE)
        if (offered or 0) < wanted * BLOCK_SIZE:
            raise Divergence(
                f"kvledger offers {(offered or 0) // BLOCK_SIZE} of the {wanted} blocks that the model loads"
            )
        if not waits:
            raise Divergence("kvledger loads within the step")
        self._allocate(before, after, name, local)
        self.side.admitted(request, wanted * BLOCK_SIZE)
        request.num_computed_tokens = (local + wanted) * BLOCK_SIZE
        self._build(before, after, name, 0)

    def do_SiblingLoads(self, before: State, after: State) -> None:  # noqa: N802
        """Core asks kvledger, takes another connector's offer, and tells kvledger of no load."""
        name = _scheduled(before, after)
        request = self.requests[name]
        local = _local_prefix(before, after, name)
        self.side.match(request, local * BLOCK_SIZE)
        self._allocate(before, after, name, local)
        self.side.admitted(request, 0)
        self._compute(before, after, name, after["fullBlocks"][int(name) - 1] - 1, sync_load=True)

    def _allocate(self, before: State, after: State, name: str, done: int) -> None:
        """vLLM's `allocate_slots`: new blocks behind those that are `done`, and hashes for the blocks that the step fills."""
        r = int(name) - 1
        self.pool.get_new_blocks([b for b in self.tables[name][done:] if b and b not in before["blockTable"][r]])
        self._hash(name, self.tables[name], done, after["fullBlocks"][r])

    def _hash(self, name: str, table: Sequence[int], first: int, end: int) -> None:
        blocks = [self.pool.blocks[b] for b in table]
        self.pool.cache_full_blocks(self.requests[name], blocks, first, end, BLOCK_SIZE)

    def _compute(self, before: State, after: State, name: str, done: int, *, sync_load: bool = False) -> None:
        """A block of a request is computed, or half of one, behind those that are done."""
        self.requests[name].num_computed_tokens = done * BLOCK_SIZE
        self._build(
            before,
            after,
            name,
            max(1, int(after["fullBlocks"][int(name) - 1] - done) * BLOCK_SIZE),
            sync_load=sync_load,
        )

    def _build(self, before: State, after: State, name: str, tokens: int, *, sync_load: bool = False) -> None:
        r = int(name) - 1
        is_too_early = self.bounds.whole_prompts and after["fullBlocks"][r] < len(after["prompt"][r])
        self.pins.closed = is_too_early or before["nextJob"] > self.bounds.max_job  # as if the budget were used up
        scheduled = {name: tokens} if tokens else {}
        self._send(world.StepOutput({str(x) for x in before["preempted"]}, scheduled, sync_load), before, after)
        self.requests[name].num_computed_tokens += tokens

    def _send(self, output: world.StepOutput, before: State, after: State) -> None:
        step = self.side.build_step(output)
        if self.upkeep.has_uses:
            raise Divergence("the upkeep asks for a further step, although this step could pass its uses on")
        for job in step.jobs:
            self.jobs[job.job_id] = job
            sent = after["job"][before["nextJob"] - 1] if before["nextJob"] <= len(after["job"]) else {"items": ()}
            self.indices[job.job_id] = sorted(item["index"] for item in sent["items"]) or [
                *range(1, len(job.block_ids) + 1)
            ]
        self.pipe.append(step)
        self._schedules.append(output)
        self._launch(step)

    def do_EmptyStep(self, before: State, after: State) -> None:  # noqa: N802
        if not self.side.has_open_jobs() and not any(s != "none" for s in before["status"]):
            raise Divergence("there is no request and kvledger has no push work, so core does not step")
        self._send(world.StepOutput({str(x) for x in before["preempted"]}), before, after)

    def do_Preempt(self, before: State, after: State) -> None:  # noqa: N802
        for name in leaving(before, after, "running"):
            self.requests[name].num_preemptions += 1
            self.requests[name].num_computed_tokens = 0

    do_FailStep = do_Preempt  # noqa: N815 - vLLM calls no hook

    def do_TakeBack(self, before: State, after: State) -> None:  # noqa: N802
        """No state names the block. The slices have whole steps, and allocate the lowest free block."""
        (name,) = leaving(before, after, "running")
        block = before["refCount"].index(0) + 1
        table = [*self.tables[name], block]
        self.pool.get_new_blocks([block])
        self._hash(name, table, len(table) - 1, len(table))
        self.do_Preempt(before, after)
        self._send(world.StepOutput({name, *map(str, before["preempted"])}), before, after)
        self._expect_evicted(block)

    def do_KeepHash(self, before: State, after: State) -> None:  # noqa: N802
        (block,) = self.pool.get_new_blocks([changed(before["cachedHash"], after["cachedHash"]) + 1])
        block.block_hash = world.HASHED

    def _expect_evicted(self, block: int) -> None:
        if self.pool.blocks[block].block_hash is not None:
            raise Divergence(f"block {block} keeps its hash, although its promise is broken")

    def do_PreemptForSpace(self, before: State, after: State) -> None:  # noqa: N802
        if self.side.has_pending_block_frees():
            raise Divergence("kvledger says that blocks are about to be freed, so core waits and does not preempt")
        self.do_Preempt(before, after)

    def do_Finish(self, before: State, after: State) -> None:  # noqa: N802
        self.side.finished(self.requests[str(changed(before["status"], after["status"]) + 1)])

    do_Abort = do_Finish  # noqa: N815

    def do_Reset(self, _before: State, _after: State) -> None:  # noqa: N802
        if not self.side.reset(refused=False):
            raise Divergence("kvledger refuses to reset")
        self.epochs.append(self.ledger.epoch)

    def do_ResetRefused(self, _before: State, _after: State) -> None:  # noqa: N802
        if self.side.reset(refused=True):
            raise Divergence("kvledger calls a refused reset a success")
        self.epochs.append(self.ledger.epoch)

    def do_UpdateFromOutput(self, before: State, after: State) -> None:  # noqa: N802
        self.pipe.pop(0)
        schedule = self._schedules.pop(0)
        self._deliver(None if before["pipeline"][0]["fate"] == "lost" else schedule, before, after)
        for block, (old, new) in enumerate(zip(before["mark"], after["mark"], strict=True), 1):
            if (old["state"], new["state"]) == ("void", "none"):
                self._expect_evicted(block)
        self.just_loaded = {block: outputs - 1 for block, outputs in self.just_loaded.items() if outputs > 1}
        for r, full in enumerate(after["fullBlocks"]):  # of a load, what arrived counts as computed
            if (full, after["status"][r]) != (before["fullBlocks"][r], before["status"][r]):
                self.requests[str(r + 1)].num_computed_tokens = full * BLOCK_SIZE
                self._hash(str(r + 1), after["blockTable"][r], before["fullBlocks"][r], full)
                self.just_loaded |= dict.fromkeys(
                    after["blockTable"][r][before["fullBlocks"][r] : full], len(self.pipe) + 1
                )

    def do_StallTimeout(self, _before: State, _after: State) -> None:  # noqa: N802
        self.now += world.STALL_S + 1.0

    def job(self, j: int) -> Job:
        """The job that kvledger has emitted under this number."""
        if j not in self.jobs:
            raise Divergence(f"kvledger has emitted no job {j}")
        return self.jobs[j]

    def bad_indices(self, report: Report) -> tuple[int, ...]:
        """The `bad` of a report as the model has it: block indices, and first `NO_STORE` if the store was away."""
        away = (NO_STORE,) if report.result is Result.UNAVAILABLE else ()
        return (*away, *(self.indices[report.job_id][position] for position in report.bad))


def leaving(before: State, after: State, *statuses: str) -> set[str]:
    """The requests that an action takes out of one of these statuses."""
    changes = enumerate(zip(before["status"], after["status"], strict=True), 1)
    return {str(r) for r, (old, new) in changes if old in statuses and new != old}


def polled(before: State, after: State) -> tuple[int, int]:
    """The rank that a `Poll` asks, and the step whose output takes the answer."""
    slot = changed(before["pipeline"], after["pipeline"])
    old, new = before["pipeline"][slot], after["pipeline"][slot]
    (k,) = {
        word["rank"]
        for word in (new["reported"] - old["reported"]) | (new["copiedOrAbandoned"] - old["copiedOrAbandoned"])
    }
    return k - 1, slot


def abandoned(before: State, after: State) -> tuple[int, int, int]:
    """The rank and the job of a `RankAbandon`, and the step whose output tells of it."""
    slot = changed(before["pipeline"], after["pipeline"])
    (word,) = after["pipeline"][slot]["copiedOrAbandoned"] - before["pipeline"][slot]["copiedOrAbandoned"]
    return word["rank"] - 1, word["job"], slot


def moved(before: State, after: State) -> tuple[int, int, int]:
    """Rank, job and index of the transfer that an action ends."""
    (transfer,) = before["dma"] - after["dma"]
    return transfer["rank"] - 1, transfer["job"], transfer["index"]


def moving(state: State, k: int, j: int) -> set[int]:
    """Indices of job `j` whose bytes may move on rank `k`, which counts from 0."""
    return {t["index"] for t in state["dma"] if (t["rank"], t["job"]) == (k + 1, j)}


def _tables(before: State, after: State) -> Iterator[tuple[str, list[int], list[int]]]:
    """Requests whose block tables may differ: the blocks in them before and after."""
    if before["blockTable"] != after["blockTable"]:
        for r, tables in enumerate(zip(before["blockTable"], after["blockTable"], strict=True), 1):
            old, new = (_trimmed(table) for table in tables)
            yield str(r), old, new


def _trimmed(table: Sequence[int]) -> list[int]:
    """A block table as far as there are blocks; 0 in it is the place of one that core has given back."""
    return [*table[: max((i for i, b in enumerate(table, 1) if b), default=0)]]


def name_of(letter: str) -> bytes:
    """The block hash that a letter of the model stands for."""
    return letter.encode()


def changed(before: Any, after: Any) -> int:
    """The first place, from 0, at which two sequences differ."""
    return next(k for k, (a, b) in enumerate(zip(before, after, strict=True)) if a != b)


def changed_job(before: State, after: State) -> tuple[int, int]:
    """The rank and the job whose life an action changes."""
    k = changed(before["rankJob"], after["rankJob"])
    return k, changed(before["rankJob"][k], after["rankJob"][k]) + 1


def changed_object(before: State, after: State) -> tuple[int, tuple[str, int]]:
    """The shard and the key whose object an action changes."""
    k = changed(before["store"], after["store"])
    return k, next(x for x, content in after["store"][k].items() if content != before["store"][k][x])


def _scheduled(before: State, after: State) -> str:
    """Name of the request that the new step works for."""
    slot = sum(s["inFlight"] for s in before["pipeline"])
    return str(after["pipeline"][slot]["request"])


def _local_prefix(before: State, after: State, name: str) -> int:
    """Blocks at the head of the new table that were in the prefix cache: core's local hit."""
    r = int(name) - 1
    prompt, table = after["prompt"][r], after["blockTable"][r]
    count = 0
    while count < len(prompt) - 1 and table[count] and before["cachedHash"][table[count] - 1] == prompt[count]:
        count += 1
    return count
