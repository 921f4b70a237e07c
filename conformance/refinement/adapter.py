"""kvledger's scheduler side and the ledgers of its ranks, without threads or bytes: fast enough for every edge of a slice.

`connector_adapter.py` drives the whole connector instead.
"""

from typing import Any

from conformance.refinement import words, world
from conformance.refinement.core import (
    Adapter,
    TourPins,
    abandoned,
    changed,
    changed_job,
    changed_object,
    leaving,
    moved,
    moving,
    name_of,
    polled,
)
from conformance.refinement.world import KEYS, NEVER_S, NO_STORE, Bounds, Divergence, State
from conformance.tla.value import rows
from kvledger.observe.meter import Meter
from kvledger.protocol import Abandoned, Copied, RankLedger, RankView, Report, Result, StepPlan
from kvledger.scheduler import build
from kvledger.scheduler.lookup import rechecks
from kvledger.scheduler.side import SchedulerSetup, SchedulerSide
from kvledger.scheduler.upkeep import Store
from kvledger.settings.storage import Storage
from kvledger.vllm_glue.engine import Engine


class TourRank(RankLedger):
    """A rank's ledger whose bounds pass when the model says so."""

    def let_pass(self, job_id: int, now: float) -> None:
        """The bound of this job passes."""
        if job_id in self._jobs:
            self._jobs[job_id].until = now


class LedgerAdapter(Adapter):
    """One scheduler side and the ledgers of its ranks, without vLLM, threads or transfers."""

    side: SchedulerSide

    def __init__(self, state: State, bounds: Bounds) -> None:
        super().__init__(state, bounds)
        self._settings = bounds.settings()
        self._plan = world.plan(blocks=self.blocks, ranks=self.ranks, slides=bounds.slides)
        self.reset()

    def _build_kvledger(self) -> None:
        self.objects = world.Objects(self.ranks)
        self.pins = TourPins(build.pin_budget(Storage.at_master(self._settings), self._plan))
        self.ledger = build.make_ledger(self._settings, self._plan, self.pins)
        store = Store(
            tiers=(),
            read_space=lambda: None,
            tells_of_space=False,
            prefetch_blocks=0,
            kept_bytes=0,
            limiting_bytes=0,
            size="",
        )
        self.side = SchedulerSide(
            settings=SchedulerSetup(Storage.at_master(self._settings), Engine(), store),
            plan=self._plan,
            keys=KEYS,
            ledger=self.ledger,
            lookups=self.objects,  # type: ignore[arg-type]
            may_save=True,
            decoded_only=False,
            recorder=None,
            clock=lambda: self.now,
            meter=Meter(),
        )
        self.upkeep = self.side._upkeep  # noqa: SLF001 - no view has it
        self.side.blocks.bind(self.pool)
        self.side.blocks.tables = lambda request_id: [self.tables.get(request_id, [])]  # type: ignore[method-assign]
        self.rank = [TourRank(rank=k, stuck_after_s=NEVER_S, quarantine_s=NEVER_S) for k in range(self.ranks)]
        self.outputs: list[tuple[list[Report], list[Copied], list[Abandoned]]] = []
        """What the ranks say with each step in flight."""
        self.said: dict[tuple[int, int], Report] = {}

    def do(self, action: str, before: State, after: State) -> None:
        """The model rechecks at each admission, so a period of the rechecks passes before it."""
        if action in ("AdmitCompute", "AdmitLoad", "SiblingLoads"):
            self.now += rechecks.EVERY_S
        super().do(action, before, after)

    def _launch(self, _plan: StepPlan) -> None:
        self.outputs.append(([], [], []))

    def _deliver(self, schedule: world.StepOutput | None, before: State, after: State) -> None:
        if schedule is not None:
            self.side.step_ended(schedule)
        loaded = leaving(before, after, "loading")
        bad_blocks = [block for name in loaded for block in self.tables[name][after["fullBlocks"][int(name) - 1] :]]
        self.side.loads_ended(loaded, (), bad_blocks)
        self.side.apply_reports(*self.outputs.pop(0))

    def stored(self, k: int, name: bytes) -> Any:
        return self.objects.get(k, name, self.ledger.epoch)

    def rank_view(self, k: int) -> RankView:
        return self.rank[k].view()

    def do_Reset(self, before: State, after: State) -> None:  # noqa: N802 - the model's name
        super().do_Reset(before, after)
        if before["store"] != after["store"]:
            self.objects.wipe()

    # -- ranks -------------------------------------------------------------

    def do_RankAccept(self, before: State, after: State) -> None:  # noqa: N802
        k = changed(before["accepted"], after["accepted"])
        plan = self.pipe[before["accepted"][k]]
        self.rank[k].apply_verdicts(plan.confirmed, plan.cancelled)
        for job in plan.jobs:
            self.rank[k].accept(job)

    def do_RankForward(self, _before: State, _after: State) -> None:  # noqa: N802
        """The ledgers are not told."""

    def do_TakeReports(self, before: State, after: State) -> None:  # noqa: N802
        k = changed(before["polled"], after["polled"])
        self._hand_in(k, before["polled"][k])

    def do_Poll(self, before: State, after: State) -> None:  # noqa: N802
        self._hand_in(*polled(before, after))

    def _hand_in(self, k: int, slot: int) -> None:
        reports = self.rank[k].take_reports()
        self.said.update({(k, r.job_id): r for r in reports})
        self.outputs[slot][0].extend(reports)
        self.outputs[slot][1].extend(self.rank[k].take_copied())

    def do_ReplayReport(self, before: State, after: State) -> None:  # noqa: N802
        ((k, j),) = rows(after["pipeline"][0]["reported"] - before["pipeline"][0]["reported"], "rank", "job")
        self.outputs[0][0].append(self.said[k - 1, j])

    def do_RankStart(self, before: State, after: State) -> None:  # noqa: N802
        k, j = changed_job(before, after)
        started = self.rank[k].start(self.job(j).kind, self.now)
        if started is None or started.job_id != j:
            mine = words.named("job", [] if started is None else [started.job_id])
            raise Divergence(words.contrast(f"start {{}} on {words.rank(k)}", mine, f"job {j}"))

    def do_RankDrop(self, before: State, after: State) -> None:  # noqa: N802
        k, j = changed_job(before, after)
        self.rank[k].drop(self.job(j))

    def do_RankCopied(self, before: State, after: State) -> None:  # noqa: N802
        k, j = changed_job(before, after)
        if not self.rank[k].copied(j):
            raise Divergence(_not_done(f"count job {j} as copied", k))

    def do_RankFinish(self, before: State, after: State) -> None:  # noqa: N802
        k, j = changed_job(before, after)
        late = moving(before, k, j) if self.bounds.copies(self.job(j)) else set()
        bad = self.positions(j, before["rankJob"][k][j - 1]["bad"] | late)
        failed = Result.UNAVAILABLE if NO_STORE in after["rankJob"][k][j - 1]["bad"] else Result.FAILED
        self.rank[k].finish(j, failed if bad else Result.DONE, bad)

    def do_RankQuarantine(self, before: State, after: State) -> None:  # noqa: N802
        k, j = changed_job(before, after)
        if not self.rank[k].quarantine(j, self.positions(j, after["rankJob"][k][j - 1]["bad"]), self.now):
            raise Divergence(_not_done(f"quarantine job {j}", k))

    def do_RankAbandon(self, before: State, after: State) -> None:  # noqa: N802
        k, j, slot = abandoned(before, after)
        if not self.rank[k].abandon(j):
            raise Divergence(_not_done(f"abandon job {j}", k))
        self.outputs[slot][2].append(Abandoned(job_id=j, ranks=(k,)))

    def do_RankExpire(self, before: State, after: State) -> None:  # noqa: N802
        """The bound of this job passes. It is longer than any transfer outlives its call: never while bytes of blocks move."""
        k, j = changed_job(before, after)
        moves = not self.bounds.copies(self.job(j)) and moving(before, k, j)
        if not moves:
            self.rank[k].let_pass(j, self.now)
        if (expired := self.rank[k].expire(self.now)) != [j]:
            what = words.contrast(f"report {{}} as expired on {words.rank(k)}", words.named("job", expired), f"job {j}")
            raise Divergence(what + (", although its bytes move and so its bound has not passed" if moves else ""))

    def positions(self, j: int, indices: frozenset[int]) -> tuple[int, ...]:
        """Positions in the job of the model's block indices."""
        order = self.indices.get(j, [])
        return tuple(sorted(order.index(i) for i in indices if i in order))

    # -- the transfer engine and the store ----------------------------------

    def do_DmaMove(self, before: State, after: State) -> None:  # noqa: N802
        """A store's bytes go from the block that kvledger named to the key that kvledger made. (Loads: core's memory.)"""
        k, j, i = moved(before, after)
        job = self.job(j)
        if before["job"][j - 1]["kind"] == "store":
            position = self.indices[j].index(i)
            slot = before["rankJob"][k][j - 1]["slot"][i - 1]
            content = slot if slot[0] != "none" else before["memory"][k][job.block_ids[position] - 1]
            self.objects.put(k, job.hashes[position], job.epoch, content)

    def do_DmaFail(self, _before: State, _after: State) -> None:  # noqa: N802
        """Told with the report."""

    def do_Evict(self, before: State, after: State) -> None:  # noqa: N802
        k, (letter, epoch) = changed_object(before, after)
        self.objects.remove(k, name_of(letter), self.epochs[epoch])

    def do_ForeignPut(self, before: State, after: State) -> None:  # noqa: N802
        k, (letter, epoch) = changed_object(before, after)
        self.objects.put(k, name_of(letter), self.epochs[epoch], after["store"][k][letter, epoch])


def _not_done(deed: str, k: int) -> str:
    """The sentence for a step of the model that rank `k` refuses."""
    return words.contrast(f"{deed} on {words.rank(k)}", None, "")
