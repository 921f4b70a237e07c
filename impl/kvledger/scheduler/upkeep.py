"""The scheduler side's housekeeping: it keeps prefixes, ages objects, and writes receipts and the request log.

No model output depends on any of this. So an exception in one of these tasks becomes a fault, and the other
tasks go on.
"""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary

from kvledger.identity.names import final_tokens
from kvledger.mooncake.master_metrics import Space
from kvledger.observe.state import NOT_JOINED, UNAVAILABLE, Problem, of_tier
from kvledger.protocol import Job, Settled, Use
from kvledger.scheduler import receipts
from kvledger.scheduler.accounts import Accounts
from kvledger.scheduler.admissions import Admissions
from kvledger.scheduler.context import Context
from kvledger.scheduler.conversations.superseder import Superseder
from kvledger.scheduler.conversations.turns import Turns, TurnState
from kvledger.scheduler.lookup.hits import AcceptedLoad
from kvledger.scheduler.lookup.reasons import Reason
from kvledger.scheduler.lookup.service import LookupService
from kvledger.scheduler.request_log.facts import EngineFacts
from kvledger.scheduler.request_log.key import LogKey
from kvledger.scheduler.request_log.prefills import Prefills
from kvledger.scheduler.request_log.requests import RequestLog
from kvledger.scheduler.request_state import Admission, RequestState
from kvledger.scheduler.retention.requests import Kept, Retention
from kvledger.scheduler.sources import Sources
from kvledger.scheduler.uses import Uses
from kvledger.settings.paths import folder_path
from kvledger.vllm_glue import writes
from kvledger.watched_tier import WatchedTier

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.request import Request


class Store(NamedTuple):
    """What the scheduler side knows of the store and its tiers. `read_space` asks the master how full its memory is."""

    tiers: Sequence[WatchedTier]
    read_space: Callable[[], Space | None]
    tells_of_space: bool
    """Whether the answer of `read_space` shows when the store begins to lose objects."""
    prefetch_blocks: int
    kept_bytes: int
    """`max_kept_bytes`, or its default."""
    limiting_bytes: float
    """For `SaveLimit`: the size of the memory at the engine's start, or 0 if no save shall be limited."""
    size: str
    """For the start line: how many tokens the store holds."""


class Upkeep:
    """Passes each event of a request's life on to the housekeeping tasks, so that `SchedulerSide` need not know them."""

    has_work = False  # `take_uses` runs in quiet steps, too

    def __init__(
        self,
        context: Context,
        store: Store,
        lookups: LookupService | None,
        most_saved: Callable[["Request"], int],
        problems: Callable[[], set[Problem]],
        *,
        saves_prompts: bool,
    ) -> None:
        settings, plan = context.settings, context.plan
        self._context = context
        self._most_saved = most_saved
        self._problems = problems
        self._saves_prompts = saves_prompts
        self._lookups = lookups
        self._tiers = [watched.tier for watched in store.tiers]
        self._in_retention = context.faults.contained("retention")
        self._in_uses = context.faults.contained("noting a use")
        self._in_accounts = context.faults.contained("the account of a request")
        # An engine that only saves uses its lookup thread for rechecks alone.
        self._client = lookups.client if lookups is not None and context.storage.loads else None
        self._turns = Turns(plan, context.names, context.options, decoded=settings.save_decode_cache)
        self._accounts = Accounts(context)
        self._receipts: WeakKeyDictionary[Request, dict[str, Any]] = WeakKeyDictionary()
        self.retention = Retention(context, self._turns, self._client, store.kept_bytes)
        self.superseder: Superseder | None = None
        if plan.slides and (saves_prompts or lookups is not None):
            writable = [watched.tier for watched in store.tiers if watched.tier.is_writable]
            self.superseder = Superseder(plan, context.keys, writable, context.meter, context.faults)
            if store.tells_of_space and self._client is not None:
                self.superseder.use_memory(self._client, store.read_space)
        self._uses: Uses | None = None
        if plan.groups and (store.tiers or self.superseder):
            superseder = (
                self.superseder if saves_prompts else None
            )  # the prefill engine sees each turn of a decode engine
            self._uses = Uses(context.ledger, context.keys.form, superseder, has_keepers=bool(store.tiers))
        self._request_log: RequestLog | None = None
        if settings.record_dir is not None and plan.groups:
            self._request_log = self._start_record(folder_path(settings.record_dir), store)

    def _start_record(self, directory: Path, store: Store) -> RequestLog:
        """Start the request log, which `kvledger explain` and `kvledger plan` read."""
        context = self._context
        disks = [watched.tier for watched in store.tiers if watched.tier.is_disk]
        facts = EngineFacts(context, self._client, store.read_space, disks)
        self._accounts.are_for_all = True
        key = LogKey(context.settings, context.keys, self._client, store.tiers, directory)
        prefills = Prefills(context.plan, context.adapters, self._most_saved)
        return RequestLog(directory, context, self._turns, facts, prefills, key.current)

    def arrived(self, state: RequestState) -> Sequence[bytes]:
        """Returns the blocks that the request wants to keep, and that the store may have lost."""
        # A client or a proxy may send a receipt back. A connector that returns the request's parameters would repeat our key.
        writes.hide_from_connectors(state.request, receipts.KEY)
        with self._in_retention:
            state.kept_prefix = self.retention.arrived(state.turn)
            if state.kept_prefix:
                return self.retention.without_lease(state.kept_prefix)
        return ()

    def offered(self, state: RequestState, local: int, tokens: int, reason: Reason) -> None:
        with self._in_accounts:
            self._turns.ask_for_shared_state(state.request, local + tokens)
            self._accounts.offered(state, local, tokens, reason)

    def admitted(self, state: RequestState, load: AcceptedLoad | None) -> None:
        with self._in_accounts:
            self._accounts.admitted(state, load)

    def scheduled(self, output: "SchedulerOutput", saves: Sequence[Job], admissions: Admissions) -> None:
        with self._in_accounts:
            self._accounts.scheduled(output.num_scheduled_tokens)
        if self._uses is not None:
            self._uses.emitted(saves)
        if self._context.plan.slides:
            for new in output.scheduled_new_reqs:
                admission = admissions.get(new.req_id)
                if admission is not None and admission.state.turn.first_hit is None:
                    self._note_first_hit(admission.state.turn, new.num_computed_tokens)

    def _note_first_hit(self, state: TurnState, tokens: int) -> None:
        """Note the state at which the request resumes. At the request's end, the lease of that hit may have expired."""
        state.first_hit = tokens
        if self.superseder is not None and tokens:
            with self._in_uses:
                turn = self._turns.of(state, state.request.num_tokens)
                if turn is not None and turn.resumed:
                    self.superseder.hit(turn, self._context.ledger.epoch)

    def loaded(self, state: RequestState, settled: Settled) -> None:
        with self._in_accounts:
            self._accounts.loaded(state, settled)

    def saved(self, settled: Settled, admission: Admission | None) -> None:
        with self._in_retention:
            self.retention.settled(settled, admission.state.kept_prefix if admission else None)
        if self._uses is not None:
            self._uses.settled(settled)

    def finished(self, state: RequestState, last_saves: Sequence[Job]) -> None:
        request, kept = state.request, Kept()
        if self._uses is not None:
            with self._in_uses:
                turn = None if state.had_nan else self._turns.of(state.turn, request.num_computed_tokens)
                self._uses.finished(turn, state.last_load, last_saves)
        if self._request_log is not None:
            with self._context.faults.contained("the record of requests"):
                self._request_log.add(request, self._context.names.hashes(request), self._context.ledger.epoch, state)
        with self._in_retention:
            kept = self.retention.finished(state.kept_prefix)
        with self._in_accounts:
            self._accounts.ended(state)
            if receipt := self._accounts.receipt(state, partial(self._saving, state, kept)):
                self._receipts[request] = receipt

    def take_receipt(self, request: "Request") -> dict[str, Any] | None:
        return self._receipts.pop(request, None)

    def _saving(self, state: RequestState, kept: Kept, sources: Sources) -> receipts.Saving:
        """A put that has failed or found no room does not count here, because it shows that the store lacked a block."""
        labels, problems = self._context.labels, self._problems()
        label = labels.of(state.request)
        memory_answers = self._lookups is None or self._lookups.memory_answers
        has_memory = memory_answers and problems.isdisjoint((NOT_JOINED, UNAVAILABLE))
        has_tier = any(
            tier.is_writable and not {of_tier(tier.name, one) for one in ("unavailable", "unwritable")} & problems
            for tier in self._tiers
        )
        has_place = has_memory or (has_tier and not label.in_memory)
        accepted = self._accepted(state, sources.tokens) if has_place and not labels.is_over(label) else 0
        return receipts.Saving(accepted, kept if has_memory else Kept(), labels.seconds_left(label), label.in_memory)

    def _accepted(self, state: RequestState, prompt_tokens: int) -> int:
        context, request = self._context, state.request
        is_trusted = context.ledger.may_store(request.request_id) and context.confirmed.may_save(request)
        if not (self._saves_prompts and is_trusted):
            return 0
        plan = context.plan
        if plan.slides and not plan.recurrent:  # vLLM keeps only the windows with which the same prompt would resume
            prompt_tokens -= max(1, plan.ahead)
        final = final_tokens(plan, request, request.num_computed_tokens)
        turn = self._turns.of(state.turn, min(prompt_tokens, final, self._most_saved(request)))
        if turn is None:
            return 0
        # A fork's state does not count, because a lookup may have found the fork among other clients' blocks.
        return max(turn.ends, default=0) if plan.slides else plan.floor(turn.tokens)

    @property
    def has_uses(self) -> bool:
        """Whether the engine needs a step to tell its ranks what ended requests have used."""
        return self._uses is not None and self._uses.are_ready

    def take_uses(self) -> tuple[Use, ...]:
        if self._uses is not None and self._uses.are_ready:
            with self._in_uses:
                return self._uses.take()
        return ()

    def close(self) -> None:
        for part in (self.retention, self._request_log, self.superseder):
            if part is not None:
                part.close()
