"""Which hit a request is offered, and when there is none to offer although the store has its blocks.

Spec: `ExternalHit` is what `match` answers; `Relearned` is what a missed hash changes. That an admission may be held back
at any time is the model's `MayIdle`.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from kvledger.cache.groups import GroupPlan
from kvledger.config import Settings
from kvledger.lookup.loads_in_flight import LoadsInFlight
from kvledger.lookup.pace import Pace, Way
from kvledger.lookup.questions import TailLookup
from kvledger.lookup.request_lookups import Asked, RequestLookups
from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.protocol import Ledger

if TYPE_CHECKING:
    from vllm.v1.request import Request


class Hits:
    """What the store can add to core's own cache. `lookups` None: this engine offers no hits."""

    def __init__(
        self,
        *,
        settings: Settings,
        plan: GroupPlan,
        ledger: Ledger,
        lookups: RequestLookups | None,
        clock: Callable[[], float],
        meter: Meter,
        forget: Callable[[Sequence[bytes], float, Sequence[bytes]], None],
    ) -> None:
        self._settings = settings
        self._plan = plan
        self._ledger = ledger
        self._asked = lookups
        self._clock = clock
        self._meter = meter
        self._forget = forget
        self._in_flight = LoadsInFlight(settings.shared_load_wait_s)
        self.pace = Pace()
        self.declined = 0
        """Requests for which the store had blocks that were not loaded."""

    def match(self, request: "Request", num_computed_tokens: int, accepted: int) -> tuple[int | None, bool]:
        """`ExternalHit`: tokens that the store can add to `num_computed_tokens`, and whether the request has to wait for them.

        None are added where a hit of core's own ends within a block, as vLLM allows with recurrent state.

        (None, False) while that is unknown, or somebody else is loading them, for a bounded time. `accepted` loads have
        been accepted in this step and are not emitted yet.
        """
        if self._asked is None:
            return 0, False
        local = self._plan.count(num_computed_tokens)
        names, most = self._asked.candidates(request)
        gone = self._asked.rechecks.gone(names[:local])
        if gone is not None:
            self._forget(names[names.index(gone.hashes[gone.found]) :], gone.asked_at, gone.hashes[gone.found :][:1])
        if most <= num_computed_tokens or self._plan.end(local) < num_computed_tokens:
            return 0, False
        if local < self._plan.hit(most) and self._in_flight.holds_back(request.request_id, names[local], self._clock()):
            return None, False
        if not self._may_load(accepted):
            return 0, False
        asked = self._asked.result(request, names, local, most)
        if asked is None:
            return None, False
        if not asked.noted:
            self._note(asked, names)
        asked.noted = True
        tokens = asked.tokens(self._plan)
        return (tokens, True) if self._pays(tokens) else (0, False)

    def _note(self, asked: Asked, names: Sequence[bytes]) -> None:
        """What the answer says, told once: it may be stored meanwhile."""
        lookup = asked.lookup
        if lookup.missed is not None:
            end = asked.first + lookup.found
            not_asked = [names[i] for i in self._plan.not_seen(asked.first, end)]
            self._forget([*names[end:], *not_asked], lookup.asked_at, [lookup.missed])
        if isinstance(lookup, TailLookup) and lookup.gone:
            self._forget(lookup.gone, lookup.asked_at, ())
        rest = "no_answer" if lookup.missed is None else "miss"
        self._meter.add(metrics.LOOKUP_TOKENS, asked.tokens(self._plan), "hit")
        self._meter.add(metrics.LOOKUP_TOKENS, self._plan.end(len(lookup.hashes) - lookup.found), rest)

    def _may_load(self, accepted: int) -> bool:
        limit = self._settings.max_loads_in_flight
        return limit is None or self._ledger.loads_in_flight() + accepted < limit

    def _pays(self, tokens: int) -> bool:
        """Whether so many tokens are worth a load."""
        if tokens == 0 or tokens < self._settings.min_load_tokens:
            return False
        blocks = self._plan.begun(tokens)
        return not self._settings.decline_slow_loads or not self.pace.is_load_slower(blocks, self._clock())

    def accept(self, request_id: str, blocks: int) -> tuple[int, Sequence[bytes], Mapping[bytes, int]]:
        """Core has admitted the request, with `blocks` of its last offer to load: the first one's index, their names, and
        `Lookup.elsewhere`.

        There are none if nothing was offered.
        """
        self._in_flight.forget(request_id)
        asked = self._asked.take(request_id) if self._asked is not None else None
        if asked is None:
            return 0, (), {}
        if blocks == 0:
            self.declined += asked.noted and len(asked.found()) > 0
            return 0, (), {}
        names = asked.found()[:blocks]
        if names:
            self._in_flight.begin(request_id, names, self._clock())
        return asked.local, names, asked.lookup.elsewhere

    def loaded(self, request_id: str, *, ok: bool) -> None:
        """The request's load is over."""
        load, now = self._in_flight.end(request_id), self._clock()
        if load is not None and ok:
            self.pace.took(Way.LOAD, len(load.names), now - load.begun, now)
        if not ok and self._asked is not None:
            self._asked.forget()  # what a load did not find, no earlier answer promises any more

    def ended(self, request_id: str) -> None:
        """The request is over: core shares nothing that its load still brings."""
        self._in_flight.forget(request_id)
        self._in_flight.end(request_id)
        if self._asked is not None:
            self._asked.drop(request_id)

    def reset(self) -> None:
        """Cache reset: no answer of before counts, and nobody waits for a load of before."""
        self._in_flight.clear()
        if self._asked is not None:
            self._asked.forget()
