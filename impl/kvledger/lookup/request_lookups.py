"""Lookups of requests that wait to be admitted: begun before they are scheduled, used as long as they fit.

Those of all requests that have arrived begin with the first that is scheduled, or at the end of the step: a burst wakes
the lookups' thread once, and later answers are there already. How much core's own cache has of a request is only known
when that is scheduled; its lookup begins where it seems to end, and says what is there from any later block on, too.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from kvledger.cache.groups import GroupPlan
from kvledger.config import Settings
from kvledger.identity.names import BlockNames
from kvledger.lookup.questions import Lookup, MakeLookup, Tail, TailLookup, WholeLookup
from kvledger.lookup.rechecks import EVERY_S, Rechecks
from kvledger.lookup.service import LookupService
from kvledger.protocol import Ledger
from kvledger.request_options import Options
from kvledger.vllm_glue.compat import skips_hits

if TYPE_CHECKING:
    from vllm.v1.request import Request

ANSWER_VALID_S = 5.0
"""How long a lookup's answer may wait for admission; the store's key lease (10 s by default) is longer."""


@dataclass(slots=True)
class Asked:
    """A lookup of one request, about its blocks from `first` on; valid for exactly these circumstances."""

    request: "Request"
    preemptions: int
    first: int
    lookup: Lookup
    local: int
    """Blocks that core has itself, as far as is known."""
    noted: bool = False
    """Whether the ledger has been told what the answer did not find (once: it may be stored meanwhile)."""
    declined: bool = False
    """Whether the hit was last judged not to be worth a load."""

    def fits(self, request: "Request", local: int, epoch: str, now: float) -> bool:
        """Whether the answer is (or will be) an answer to this question."""
        return (
            self.request is request
            and self.preemptions == request.num_preemptions
            and self.first <= local
            and self.lookup.epoch == epoch
            and now - self.lookup.done_at < ANSWER_VALID_S
        )

    def found(self) -> Sequence[bytes]:
        """Names of the blocks that the store adds to core's, the begun ones of a tail last."""
        whole = self.lookup.hashes[self.local - self.first : self.lookup.found]
        return whole if self.tail is None else [*whole, *self.tail.names]

    @property
    def tail(self) -> Tail | None:
        """What the hit has behind its last whole blocks."""
        return self.lookup.tail if isinstance(self.lookup, TailLookup) else None

    def tokens(self, plan: GroupPlan) -> int:
        """How many the store adds to core's."""
        whole = plan.end(self.first + self.lookup.found - self.local)
        return whole if self.tail is None else whole + self.tail.tokens


class RequestLookups:
    """One lookup per waiting request. `is_cached` says whether core's own cache has the block of this hash (vLLM's)."""

    def __init__(
        self,
        *,
        settings: Settings,
        plan: GroupPlan,
        names: BlockNames,
        options: Options,
        ledger: Ledger,
        lookups: LookupService,
        clock: Callable[[], float],
        is_cached: Callable[[bytes], bool],
        recheck_s: float = EVERY_S,
    ) -> None:
        self._plan = plan
        self._names = names
        self._options = options
        self._ledger = ledger
        self._lookups = lookups
        self._clock = clock
        self._is_cached = is_cached
        self._step_wait_s = settings.lookup_wait_s if settings.lookup_async else settings.lookup_timeout_s
        self._probe_wait_s = settings.lookup_wait_s
        self._wait_allowance_s = self._step_wait_s
        self.rechecks = Rechecks(lookups, ledger, clock, self._wait, recheck_s)
        self._arrived: dict[str, Request] = {}  # nothing is asked for them yet
        self._asked: dict[str, Asked] = {}

    def new_step(self) -> None:
        """A step is built: in the next one the scheduler thread may wait again."""
        self._ask_ahead()
        self._wait_allowance_s = self._step_wait_s

    def arrived(self, request: "Request") -> None:
        """The request waits from now on."""
        self._arrived[request.request_id] = request

    def may_hit(self, request: "Request") -> bool:
        return self._options.of(request).load and not skips_hits(request) and self._ledger.may_hit(request.request_id)

    def candidates(self, request: "Request") -> tuple[Sequence[bytes], int]:
        """Names of the request's blocks, and how many tokens a hit may bring: one is always left to compute.

        A draft model that reads ahead needs as many as it reads.
        """
        names = self._names.of(request)
        if names is None or not self.may_hit(request):
            return (), 0
        left = max(1, self._plan.ahead)
        known = len(request.block_hashes) * self._plan.hash_block_size
        return names, self._plan.longest_hit(min(request.num_tokens - left, known))

    def result(self, request: "Request", names: Sequence[bytes], local: int, most: int) -> Asked | None:
        """What the store has behind the first `local` blocks, within `most` tokens; None while that is unknown.

        Waits no longer than what is left of this step's allowance.
        """
        self._arrived.pop(request.request_id, None)
        asked = self._asked.get(request.request_id)
        if asked is None or not asked.fits(request, local, self._ledger.epoch, self._clock()):
            asked = self._ask(request, names, local, most)
        self._ask_ahead()
        found = self._wait(asked.lookup)
        if found is None:
            return None
        if asked.first + found < local:  # it ended where core itself has blocks by now
            del self._asked[request.request_id]
            return self.result(request, names, local, most)
        asked.local = local
        return asked

    def _wait(self, lookup: Lookup) -> int | None:
        """Blocks found; None if that is unknown when this step's allowance is used up."""
        before = self._clock()
        wait_s = min(self._wait_allowance_s, self._probe_wait_s) if lookup.probes else self._wait_allowance_s
        found = self._lookups.result(lookup, wait_s)
        self._wait_allowance_s = max(0.0, self._wait_allowance_s - (self._clock() - before))
        return found

    def _ask(self, request: "Request", names: Sequence[bytes], first: int, most: int) -> Asked:
        make: MakeLookup = Lookup
        if self._plan.tail_unit:
            make = partial(TailLookup, plan=self._plan, first=first, tails=partial(self._tails, request, most))
        elif self._plan.slides:
            make = partial(WholeLookup, plan=self._plan, first=first)
        lookup = self._lookups.ask(names[first : self._plan.hit(most)], self._ledger.epoch, make)
        asked = Asked(request, request.num_preemptions, first, lookup, local=first)
        self._asked[request.request_id] = asked
        return asked

    def _tails(self, request: "Request", most: int, blocks: int) -> list[Tail]:
        """Where a hit may end within the block behind so many, the longest first."""
        begin = self._plan.end(blocks)
        unit, end = self._plan.tail_unit, min(most, begin + self._plan.order.tokens - 1)
        ends = range(self._plan.longest_hit(end), begin, -unit)
        return [Tail(tokens - begin, names) for tokens in ends if (names := self._names.of_tail(request, tokens))]

    def _ask_ahead(self) -> None:
        """Ask for every request that has arrived, so that the answer is there when it is scheduled."""
        arrived, self._arrived = self._arrived, {}
        for request in arrived.values():
            names, most = self.candidates(request)
            local = self._seems_local(request, self._plan.hit(most))
            if self._plan.end(local) < most:
                self._ask(request, names, local, most)

    def _seems_local(self, request: "Request", last: int) -> int:
        """How many of the first `last` blocks core seems to have: hashes chain, and it evicts the tail first."""
        width = self._plan.order.width
        step = self._plan.order.tokens // self._plan.hash_block_size
        hashes = request.block_hashes

        def is_missing(hit: int) -> bool:
            return not self._is_cached(hashes[(hit + 1) * step - 1])

        if last == 0 or is_missing(0):
            return 0
        return bisect_left(range(last // width), True, key=is_missing) * width

    def take(self, request_id: str) -> Asked | None:
        """The request is admitted: what it had asked."""
        self._arrived.pop(request_id, None)
        return self._asked.pop(request_id, None)

    def drop(self, request_id: str) -> None:
        """The request is over: nobody waits for its answer."""
        asked = self.take(request_id)
        if asked is not None:
            self._lookups.drop(asked.lookup)

    def waiting(self) -> frozenset[str]:
        """Requests with a lookup of their own."""
        return frozenset(self._asked)

    def forget(self) -> None:
        """No answer of before counts."""
        self._asked.clear()
