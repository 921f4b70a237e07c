"""`MooncakeLedgerConnector` itself on a trace of the model: one connector for the scheduler, and one for each rank.

Every call goes through vLLM's hooks, and vLLM's own aggregator joins the outputs of the ranks. Real bytes move between the
ranks' KV caches and the store. Besides the scheduler side's state (`state.py`), these are compared with the model: what each
rank reports with each output, what vLLM hears of a load, when a rank reads its blocks, and the bytes in blocks and objects.
"""

import functools
import pickle
from types import SimpleNamespace
from typing import Any
from unittest import mock

from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1.outputs import KVConnectorOutput

from conformance.model.story import items
from conformance.refinement import core, gated, words
from conformance.refinement.core import changed, changed_job, name_of
from conformance.refinement.gated import JUNK, Call, Content, Deployment, Gate, Rank, kv_bytes
from conformance.refinement.world import NO_STORE, Bounds, Divergence, State, StepOutput
from conformance.tla.value import rows
from kvledger.assembly import Parts
from kvledger.cli.units import count
from kvledger.connector import MooncakeLedgerConnector
from kvledger.keys import parse_key
from kvledger.metadata import LedgerMetadata
from kvledger.mooncake.codes import Code
from kvledger.protocol import Job, Kind, RankView, StepPlan
from kvledger.protocol.views import SideView
from kvledger.scheduler import build
from kvledger_conformance.engine import compat
from kvledger_conformance.engine.watch import settle

STEP_S = 100.0
"""Passes on the scheduler's clock with each action. So no backoff lasts, and no lookup's answer is used again."""
OPEN = ("queued", "running", "copied", "sending", "quarantined")
FAILED = Code.INVALID_REPLICA
"""A final code that says nothing about the store."""


def can_take(action: str, before: State, after: State) -> bool:
    """Whether real ranks and the real pool can be led along this edge. The model allows more orders than they have."""
    if _count(before, "refused"):  # a rank drops a refused store at once
        return _count(after, "refused") < _count(before, "refused")
    if action in ("RankStart", "RankDrop"):  # one thread takes the jobs of a kind, one after the other
        k, j = changed_job(before, after)
        if before["rankJob"][k][j - 1]["state"] == "held":  # no thread has a held store, so no gate can drop it
            return False
        return not any(_kind(before, x) == _kind(before, j) and (x < j if st == "queued" else st != "quarantined")
                       for x, st in _open_jobs(before, k) if x != j)  # fmt: skip
    if action == "RankExpire":  # a rank has one clock for all its jobs
        k, _ = changed_job(before, after)
        return len(_open_jobs(before, k)) == 1
    if action in ("TakeReports", "Poll"):  # a rank abandons a load in quarantine as soon as it is asked
        k = changed(before["polled"], after["polled"]) if action == "TakeReports" else core.polled(before, after)[0]
        return all(
            _has_abandoned(before, k, j)
            for j, st in _open_jobs(before, k)
            if (st, _kind(before, j)) == ("quarantined", "load")
        )
    return action != "Reset" or not any(before["refCount"])  # vLLM refuses a reset while a block is pinned


def _count(state: State, st: str) -> int:
    return sum(life["state"] == st for lives in state["rankJob"] for life in lives)


def _kind(state: State, j: int) -> str:
    return str(state["job"][j - 1]["kind"])


def _open_jobs(state: State, k: int) -> list[tuple[int, str]]:
    return [(j, life["state"]) for j, life in enumerate(state["rankJob"][k], 1) if life["state"] in OPEN]


def _has_abandoned(state: State, k: int, j: int) -> bool:
    told = [word for step in state["pipeline"] for word in rows(step["copiedOrAbandoned"], "rank", "job")]
    return k + 1 in state["ledger"][j - 1]["copiedOrAbandoned"] or (k + 1, j) in told


class Hooks:
    """`core.Side` by way of the connector's hooks. The connector takes this object for vLLM's scheduler."""

    def __init__(self, connector: MooncakeLedgerConnector, cache_manager: Any, *, defers_frees: bool = False) -> None:
        self.connector = connector
        self.defer_block_free = defers_frees
        self.metadata: Any = None
        """Of the last step."""
        connector.bind_kv_cache_manager(cache_manager)

    def update_from_output(self, _schedule: StepOutput, output: Any) -> None:
        self.connector.update_connector_output(output.kv_connector_output)

    def match(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]:
        return self.connector.get_num_new_matched_tokens(request, num_computed_tokens)

    def admitted(self, request: Any, num_external_tokens: int) -> None:
        self.connector.update_state_after_alloc(request, None, num_external_tokens)

    def build_step(self, output: Any) -> StepPlan:
        self.metadata = self.connector.build_connector_meta(output)
        plan: StepPlan = self.metadata.plan
        return plan

    def finished(self, request: Any) -> None:
        keeps_blocks, _ = self.connector.request_finished_all_groups(request, ([],))
        if keeps_blocks:
            raise Divergence("kvledger asks vLLM to keep the blocks of a finished request")

    def reset(self, *, refused: bool) -> bool:
        del refused  # the connector reads this off the pool
        return bool(self.connector.reset_cache())

    def has_pending_block_frees(self) -> bool:
        return self.connector.has_pending_block_frees()

    def has_open_jobs(self) -> bool:
        return self.connector.has_pending_push_work()

    def view(self) -> SideView:
        return self.connector.scheduler_side.view()


class ConnectorAdapter(core.Adapter):
    """The whole connector. It follows the edges that `can_take` allows. Close it: it has threads."""

    side: Hooks

    def __init__(self, state: State, bounds: Bounds) -> None:
        super().__init__(state, bounds)
        self._deployment = Deployment(bounds, self.ranks, self.blocks)
        self._contents = {kv_bytes(key, k): key for k, shard in enumerate(state["store"]) for key in shard}
        self.reset()

    def _build_kvledger(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.rank = [Rank(self._deployment, k, self.objects) for k in range(self.ranks)]
        parts = Parts(
            clock=lambda: self.now,
            connect_store=lambda *_, **__: gated.Client(self.objects, of_rank=False),
        )
        with mock.patch.object(build, "PinTable", self._make_pins):
            connector = self._deployment.connector(KVConnectorRole.SCHEDULER, parts)
        side = connector.scheduler_side
        self.ledger, self.upkeep = side._ledger, side._upkeep  # noqa: SLF001 - no view has them
        manager = SimpleNamespace(block_pool=self.pool, get_blocks=self._table, log_stats=False)
        self.side = Hooks(connector, manager, defers_frees=self.bounds.defers_frees)
        self._aggregator = KVOutputAggregator.from_connector(connector, self.ranks)
        self._steps: list[tuple[bytes, list[KVConnectorOutput]]] = []
        """Of each step in flight: its pickled metadata, and the output of each rank."""
        self._gates: dict[tuple[int, int], Gate] = {}
        self._calls: dict[tuple[int, int], Call] = {}
        """Both by rank and job."""
        self._invalid: set[int] = set()
        """Blocks that vLLM was told are bad, of loads that it still waits for."""
        self._given_up: dict[tuple[int, int], bytes] = {}
        """By rank and block: what the target of a staged load held when the load was given up."""

    def _make_pins(self, budget: int) -> core.TourPins:
        """The engine's own budget, which the model's bound on jobs can close."""
        self.pins = core.TourPins(budget)
        return self.pins

    def _table(self, request_id: str) -> SimpleNamespace:
        return SimpleNamespace(blocks=([self.pool.blocks[b] for b in self.tables.get(request_id, [])],))

    def close(self) -> None:
        """End all threads."""
        for rank in self.rank:
            rank.close()
        self.side.connector.shutdown()

    def do(self, action: str, before: State, after: State) -> None:
        """Perform one edge, let every thread run up to its next gate, and compare the ranks with the model."""
        self.now += STEP_S
        super().do(action, before, after)
        if action not in ("Arrive", "Preempt", "RankForward", "DmaMove", "DmaFail", "Evict"):
            settle()
        for rank in self.rank:
            if rank.new_calls(Kind.STORE):
                raise Divergence(f"{words.rank(rank.index)} begins a put before the compute fence has passed")
            self._compare_blocks(rank, after)

    # -- bytes -------------------------------------------------------------

    def _compare_blocks(self, rank: Rank, state: State) -> None:
        """A staged load fills its blocks when its call has returned; the model fills them when the bytes move."""
        loads = [j for j, _ in _open_jobs(state, rank.index) if self.bounds.staged and _kind(state, j) == "load"]
        in_slots = {b for j in loads for _, b, _ in items(state["job"][j - 1])}
        for block, content in enumerate(state["memory"][rank.index], 1):
            if (kept := self._given_up.get((rank.index, block))) is not None:
                if rank.read(block) != kept:
                    raise Divergence(f"{words.rank(rank.index)} writes into block {block} after its load was given up")
            elif content != JUNK and block not in in_slots and rank.read(block) != kv_bytes(content, rank.index):
                claim = f"have {{}} in block {block} of {words.rank(rank.index)}"
                found = self._content(rank.read(block), rank.index)
                raise Divergence(words.contrast(claim, words.content(found), words.content(content)))

    def _content(self, kv: bytes, k: int) -> Content:
        """What these bytes are for rank `k`. Those of another rank are junk."""
        content = self._contents.get(kv, JUNK)
        return content if kv == kv_bytes(content, k) else JUNK

    def _key(self, k: int, name: bytes, epoch: str) -> str | None:
        return next((key for key in self.objects if _named(key) == (k, name, epoch)), None)

    def stored(self, k: int, name: bytes) -> Any:
        key = self._key(k, name, self.ledger.epoch)
        return None if key is None else self._content(self.objects[key][: len(kv_bytes(JUNK, k))], k)

    # -- the scheduler process ---------------------------------------------

    def do_Arrive(self, before: State, after: State) -> None:  # noqa: N802 - the model's name
        super().do_Arrive(before, after)
        self.side.connector.on_new_request(self.requests[str(changed(before["status"], after["status"]) + 1)])

    def _launch(self, _plan: StepPlan) -> None:
        self._steps.append((pickle.dumps(self.side.metadata), [KVConnectorOutput() for _ in self.rank]))

    def _deliver(self, schedule: StepOutput | None, before: State, after: State) -> None:
        _, outputs = self._steps.pop(0)
        of_ranks = [compat.runner_output({}, pickle.loads(pickle.dumps(output))) for output in outputs]
        of_step = self._aggregator.aggregate(of_ranks)
        output = of_step.kv_connector_output
        self._compare_loads(output, before, after)
        if schedule is None:
            self.side.connector.update_connector_output(output)
        else:
            self.side.update_from_output(schedule, of_step)

    def _compare_loads(self, output: KVConnectorOutput, before: State, after: State) -> None:
        """Which waits vLLM ends with this output, and how many blocks it keeps of each load."""
        self._invalid |= output.invalid_block_ids
        ended = core.leaving(before, after, "loading", "zombie")
        if (told := output.finished_recving or set()) != ended:
            mine, theirs = words.named("request", told), words.named("request", ended)
            raise Divergence(words.contrast("report {} to vLLM as done loading", mine, theirs))
        for name in ended:
            table, r = self.tables[name], int(name) - 1
            good = next((i for i, block in enumerate(table) if block in self._invalid), len(table))
            kept = 0 if name in output.failed_recving else good
            self._invalid -= set(table)
            if before["status"][r] == "loading" and kept != after["fullBlocks"][r]:
                mine, theirs = count(kept, "block"), count(after["fullBlocks"][r], "block")
                raise Divergence(words.contrast(f"let vLLM keep {{}} of request {name}", mine, theirs))

    # -- ranks -------------------------------------------------------------

    def rank_view(self, k: int) -> RankView:
        return self.rank[k].connector.rank_side.view()

    def do_RankAccept(self, before: State, after: State) -> None:  # noqa: N802
        k = changed(before["accepted"], after["accepted"])
        slot = before["accepted"][k]
        stores = [job.job_id for job in self.pipe[slot].jobs if job.kind is Kind.STORE]
        if before["forwarded"][k] < slot:
            self.rank[k].earlier_forward_runs()
        gate = self.rank[k].begin_step(pickle.loads(self._steps[slot][0]), stores=bool(stores))
        self._gates.update({(k, j): gate for j in stores})

    def do_RankForward(self, before: State, after: State) -> None:  # noqa: N802
        k = changed(before["forwarded"], after["forwarded"])
        for (block,) in rows(before["pipeline"][before["forwarded"][k]]["writes"], "block"):
            self.rank[k].write(block, after["memory"][k][block - 1])
            self._given_up.pop((k, block), None)
        self.rank[k].forward_ended()

    def do_TakeReports(self, before: State, after: State) -> None:  # noqa: N802
        k = changed(before["polled"], after["polled"])
        self._hand_in(k, before["polled"][k], before)

    def do_Poll(self, before: State, after: State) -> None:  # noqa: N802
        self._hand_in(*core.polled(before, after), before)

    def _hand_in(self, k: int, slot: int, before: State) -> None:
        news = self.rank[k].hand_in(self._steps[slot][1][k])
        lives = dict(enumerate(before["rankJob"][k], 1))
        reports = sorted((r.job_id, self.bad_indices(r)) for r in news.reports()) if news else []
        ready = [(j, tuple(sorted(life["bad"]))) for j, life in lives.items() if life["state"] == "ready"]
        if reports != ready:
            mine, theirs = words.reports(reports), words.reports(ready)
            raise Divergence(words.contrast(f"hand in {{}} on {words.rank(k)}", mine, theirs))
        told = sorted(word.job_id for word in news.copied()) if news else []
        if told != (copied := [j for j, life in lives.items() if life["state"] == "copied"]):
            mine, theirs = words.named("job", told), words.named("job", copied)
            raise Divergence(words.contrast(f"announce {{}} as copied on {words.rank(k)}", mine, theirs))

    def do_RankStart(self, before: State, after: State) -> None:  # noqa: N802
        k, j = changed_job(before, after)
        if not self.bounds.copies(self.job(j)):  # else the fence holds the copy until `RankCopied`
            refused = after["rankJob"][k][j - 1]["bad"]
            self._begin_call(k, j).codes |= {self.indices[j].index(i): Code.NO_AVAILABLE_HANDLE for i in refused}

    def do_RankCopied(self, before: State, after: State) -> None:  # noqa: N802
        self._begin_call(*changed_job(before, after))

    def _begin_call(self, k: int, j: int) -> Call:
        job = self.job(j)
        if job.kind is Kind.STORE:
            self._gates[k, j].decide(passes=True)
            settle()
        pieces = len(job.hashes) if self.bounds.staged and job.kind is Kind.LOAD else 1
        places = {name: position for position, name in enumerate(job.hashes)}
        call = self._calls[k, j] = self.rank[k].take_call(job.kind, lambda key: places.get(_named(key)[1], 0), pieces)
        used, wanted = [*map(_named, call.keys)], [(k, name, job.epoch) for name in job.hashes]
        if used != wanted:
            mine, theirs = (words.listed(words.key(*parts) for parts in keys) for keys in (used, wanted))
            raise Divergence(words.contrast(f"use {{}} for job {j} on {words.rank(k)}", mine, theirs))
        return call

    def do_RankDrop(self, before: State, after: State) -> None:  # noqa: N802
        """The thread has taken the job already, so the job ends before any byte moves: at its fence, or in its get."""
        k, j = changed_job(before, after)
        if (
            before["rankJob"][k][j - 1]["state"] == "refused"
        ):  # the rank has dropped it; an open fence must start nothing
            self._gates[k, j].decide(passes=True)
        elif self.job(j).kind is Kind.STORE:
            self._gates[k, j].decide(passes=False)
        else:
            call = self._begin_call(k, j)
            call.codes = dict.fromkeys(range(len(call.keys)), FAILED)
            call.end()

    def do_RankFinish(self, before: State, after: State) -> None:  # noqa: N802
        k, j = changed_job(before, after)
        call = self._calls[k, j]
        if NO_STORE in after["rankJob"][k][j - 1]["bad"]:
            call.codes |= {position: Code.RPC_FAIL for position, code in call.codes.items() if code < 0}
        call.end()

    def do_RankQuarantine(self, before: State, after: State) -> None:  # noqa: N802
        """The call returns with a timeout for the objects that still move."""
        self._calls[changed_job(before, after)].end()

    def do_RankAbandon(self, before: State, after: State) -> None:  # noqa: N802
        k, j, _ = core.abandoned(before, after)
        self.rank[k].poll(
            after_s=0.0 if before["rankJob"][k][j - 1]["state"] == "quarantined" else gated.LOAD_TIMEOUT_S
        )

    def do_RankExpire(self, before: State, after: State) -> None:  # noqa: N802
        """The bound passes. Only then the thread comes back from its call or its fence, and must do nothing more."""
        k, j = changed_job(before, after)
        self.rank[k].poll(after_s=gated.TRANSFER_TIMEOUT_S + gated.QUARANTINE_S)
        if self.bounds.staged and self.job(j).kind is Kind.LOAD:
            self._given_up.update({(k, block): self.rank[k].read(block) for block in self.job(j).block_ids})
        if (k, j) in self._calls:
            self._calls[k, j].end()
        else:
            self._gates[k, j].decide(passes=True)

    # -- the transfer engine and the store ----------------------------------

    def do_DmaMove(self, before: State, after: State) -> None:  # noqa: N802
        call, position = self._transfer(before, after)
        key = call.keys[position]
        if call.kind is Kind.STORE:
            self.objects.setdefault(key, call.read(position))
            call.codes[position] = 0
        elif key in self.objects:
            call.write(position, self.objects[key])
            call.codes[position] = len(self.objects[key])
        else:
            call.codes[position] = Code.OBJECT_NOT_FOUND

    def do_DmaFail(self, before: State, after: State) -> None:  # noqa: N802
        call, position = self._transfer(before, after)
        call.codes[position] = FAILED
        if call.kind is Kind.LOAD:
            call.write(position, b"a short read")

    def _transfer(self, before: State, after: State) -> tuple[Call, int]:
        k, j, i = core.moved(before, after)
        return self._calls[k, j], self.indices[j].index(i)

    def do_Evict(self, before: State, after: State) -> None:  # noqa: N802
        k, (letter, epoch) = core.changed_object(before, after)
        self.objects.pop(self._key(k, name_of(letter), self.epochs[epoch]) or "", None)

    def do_ForeignPut(self, before: State, after: State) -> None:  # noqa: N802
        k, content = core.changed_object(before, after)
        namespace = self.side.connector.snapshot()["namespace"]
        key, data = _of_another_engine(self._deployment, namespace, k, content, self.epochs[content[1]])
        self.objects[key] = data


def _named(key: str) -> tuple[int, bytes, str]:
    """Shard, block hash and epoch of a key."""
    parsed = parse_key(key)
    return parsed.shard, parsed.block_hash, parsed.namespace.partition(".")[2]


@functools.cache
def _of_another_engine(of: Deployment, namespace: str, k: int, content: Content, epoch: str) -> tuple[str, bytes]:
    """The key and the object that rank `k` of an equal engine stores for this content."""
    rank = Rank(of, k, {})
    try:
        rank.write(1, content)
        job = Job(job_id=1, kind=Kind.STORE, generation=1, block_ids=(1,), hashes=(name_of(content[0]),), epoch=epoch)
        rank.begin_step(LedgerMetadata(StepPlan(namespace=namespace, jobs=(job,))), stores=True).decide(passes=True)
        rank.begin_step(LedgerMetadata(StepPlan(namespace=namespace, confirmed=(1,))), stores=False)
        settle()
        call = rank.take_call(Kind.STORE)
        return call.keys[0], call.read(0)
    finally:
        rank.close()
