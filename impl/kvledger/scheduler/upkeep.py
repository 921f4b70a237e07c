"""The scheduler side's housekeeping: it keeps prefixes, ages objects, and writes receipts and the request log.

No model output depends on any of this. So an exception in one of these tasks becomes a fault, and the other
tasks go on.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from kvledger.mooncake.master_metrics import Space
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
from kvledger.scheduler.retention.requests import Retention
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
        *,
        saves_prompts: bool,
    ) -> None:
        settings, plan = context.settings, context.plan
        self._context = context
        self._most_saved = most_saved
        self._in_retention = context.faults.contained("retention")
        self._in_uses = context.faults.contained("noting a use")
        self._in_accounts = context.faults.contained("the account of a request")
        # An engine that only saves uses its lookup thread for rechecks alone.
        self._client = lookups.client if lookups is not None and context.storage.loads else None
        self._turns = Turns(plan, context.names, context.options, decoded=settings.save_decode_cache)
        self._accounts = Accounts(context)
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

    def receipt(self, state: RequestState | None) -> dict[str, Any] | None:
        with self._in_accounts:
            return self._accounts.receipt(state)
        return None

    def finished(self, state: RequestState, last_saves: Sequence[Job]) -> None:
        request = state.request
        if self._uses is not None:
            with self._in_uses:
                turn = self._turns.of(state.turn, request.num_computed_tokens)
                self._uses.finished(turn, state.last_load, last_saves)
        if self._request_log is not None:
            with self._context.faults.contained("the record of requests"):
                self._request_log.add(request, self._context.names.hashes(request), self._context.ledger.epoch, state)
        with self._in_retention:
            self.retention.finished(state.kept_prefix)
        with self._in_accounts:
            self._accounts.ended(state)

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
