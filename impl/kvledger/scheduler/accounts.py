"""Fills in the `Sources` of a request, from vLLM's question for a hit to the request's first step."""

import time
from collections.abc import Callable, Container
from typing import TYPE_CHECKING, Any

from kvledger.observe import metrics
from kvledger.protocol import Settled
from kvledger.scheduler import receipts
from kvledger.scheduler.context import Context
from kvledger.scheduler.lookup.hit_state import PendingLookup
from kvledger.scheduler.lookup.hits import AcceptedLoad
from kvledger.scheduler.lookup.reasons import Reason
from kvledger.scheduler.request_line import log_request
from kvledger.scheduler.request_state import RequestState
from kvledger.scheduler.sources import Sources
from kvledger.vllm_glue.compat import skips_hits

if TYPE_CHECKING:
    from vllm.v1.request import Request


def _has_failed(earlier: Sources, later: Sources) -> bool:
    """From 0.36 on, vLLM also forbids hits after another connector's load has failed (contract R-25)."""
    is_newly_forbidden = later.reason is Reason.NEEDS_ALL_TOKENS and earlier.reason is not Reason.NEEDS_ALL_TOKENS
    return earlier.reason is Reason.LOAD_FAILED or is_newly_forbidden


def _local_hit(request: "Request", told: int) -> int:
    """The tokens from the local prefix cache, at the request's first step.

    vLLM has `told` the connectors only of whole blocks, and may have shortened that hit since. It does not update its own
    count after a preemption.
    """
    stats = request.prefill_stats
    return told if stats is None or request.num_preemptions else int(stats.num_local_cached_tokens)


class Accounts:
    """Follows an account from `RequestState.offer` through `admitted` to `sources`, which never changes again."""

    def __init__(self, context: Context) -> None:
        self._plan = context.plan
        self._options = context.options
        self._observer = context.observer
        self._clock = context.clock
        self._logs = context.settings.log_requests
        self._has_full_attention = not all(group.slides for group in self._plan.groups)
        self.are_for_all = self._logs
        """Otherwise only a request that asks for a receipt has an account."""
        self._may_begin: list[tuple[RequestState, Sources]] = []
        """Admitted in this step, and not waiting for a load of kvledger."""

    def offered(self, state: RequestState, local: int, tokens: int, reason: Reason) -> None:
        """vLLM has asked for the request's hit. It may ask again before it admits the request."""
        if not (self.are_for_all or self._options.of(state.request).receipt):
            return
        state.offer = Sources(state.request.num_tokens, local, tokens, reason)
        asked = state.hit.lookup
        if asked is not None and asked.lookup.done:
            state.offer.lookup_s = state.hit.lookup_s
            state.offer.stored = self._stored_end(asked)

    def _stored_end(self, asked: PendingLookup) -> int:
        lookup = asked.lookup
        end = 0
        if lookup.found or lookup.tail_tokens:
            end = self._plan.end(asked.first + lookup.found) + lookup.tail_tokens
        if lookup.reach > lookup.found and self._has_full_attention:  # otherwise every lookup reaches the prompt's end
            end = self._plan.end(asked.first + lookup.reach)
        if asked.tokens_in_all_tiers:
            end = max(end, self._plan.end(asked.local) + asked.tokens_in_all_tiers)
        return end

    def admitted(self, state: RequestState, load: AcceptedLoad | None) -> None:
        """vLLM admits a request a second time after its load. It asks for a new offer only if nothing has arrived."""
        if load is None:
            self._count_other_connector(state)
        if state.offer is None and state.admitted is None and skips_hits(state.request):
            # vLLM admits such a request even if a connector has told it to ask later.
            may_load = self._options.of(state.request).load
            self.offered(state, 0, 0, Reason.NEEDS_ALL_TOKENS if may_load else Reason.REQUEST_OPTION)
        sources = state.offer
        if sources is not None and sources.load_began is None:
            sources.admitted_at = time.time()
            if load is not None:
                sources.loaded = load.tokens
                sources.from_disk = self._observer.known_on_disk(load.on_disk)
                sources.load_began = self._clock()
            if sources.loaded < sources.offered:
                sources.reason = Reason.NOT_TAKEN
            if load is None:
                self._close_offer(state, sources)
        if load is None and state.sources is None and state.admitted is not None:
            self._may_begin.append((state, state.admitted))

    def _count_other_connector(self, state: RequestState) -> None:
        """Whatever vLLM counts as delivered for a request without a load of kvledger comes from another connector."""
        stats = state.request.prefill_stats
        if (
            stats is not None
            and stats.num_external_cached_tokens
            and state.last_load is None
            and not state.is_delivered
        ):
            state.is_delivered = True
            self._observer.meter.add(metrics.OTHER_CONNECTOR_TOKENS, stats.num_external_cached_tokens)

    def loaded(self, state: RequestState, settled: Settled) -> None:
        """The request's load has ended. vLLM uses only the blocks before the first bad block."""
        sources = state.offer
        if sources is None or sources.load_began is None:
            return
        if settled.bad:
            arrived = 0 if self._plan.whole_loads else min(settled.bad)
            from_files = sum(position < arrived for position in settled.job.from_disk)
            sources.loaded = self._plan.end(arrived)
            sources.from_disk = self._plan.end(from_files)
            sources.reason = Reason.LOAD_FAILED
        self._close_offer(state, sources)

    def scheduled(self, request_ids: Container[str]) -> None:
        """A step computes these requests. Only now is a hit certain, because kvledger sees no other connector's offer."""
        while self._may_begin:
            state, sources = self._may_begin.pop()
            request = state.request
            if request.request_id in request_ids:
                sources.hit = request.num_computed_tokens
                sources.local = _local_hit(request, sources.local)
                state.sources = sources

    def receipt(self, state: RequestState, saving: Callable[[Sources], receipts.Saving]) -> dict[str, Any] | None:
        """A request that has ended before its first step gets no receipt."""
        if state.sources is None or not self._options.of(state.request).receipt:
            return None
        return receipts.receipt(state.request, state.sources, saving(state.sources), self._plan)

    def ended(self, state: RequestState) -> None:
        sources = state.offer
        if sources is not None and sources.load_began is not None:
            sources.loaded = 0
            sources.from_disk = 0
            sources.reason = Reason.REQUEST_ENDED
            self._close_offer(state, sources)

    def _close_offer(self, state: RequestState, sources: Sources) -> None:
        if self._logs:
            log_request(state.request.request_id, sources, self._clock())
        earlier = state.admitted
        if earlier is not None and _has_failed(earlier, sources):  # no lookup follows a failed load
            sources.reason = Reason.LOAD_FAILED
            sources.stored = earlier.stored
        state.offer = None
        state.admitted = sources
