"""Keeps later requests from overtaking a request that waits for its lookup or its load.

vLLM skips each request that loads or is told to ask later. The requests behind it would then take its *place*, which is
one of the batch's `max_num_seqs`, its KV blocks, and the tokens of the next steps. So the queue stops for one step at
the first request that would do so. The model allows an admission to wait at any time (`MayIdle`); here each wait has a
limit.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from kvledger.scheduler.lookup.hit_state import HitState, Moment
from kvledger.tiers.interface import Tier
from kvledger.vllm_glue.engine import Engine

LONG_PREFILL_S = 0.2
"""A prefill is long if it takes this time, or fills a whole step."""
UNMEASURED_TOKEN_S = 1e-4
WAIT_SHARE = 1 / 3
"""A prefill waits only for a load that should end within this share of the prefill's time, because the GPU may idle."""


class Room(NamedTuple):
    """The places in the batch and the KV blocks that vLLM can still give to waiting requests."""

    places: float = math.inf
    blocks: float = math.inf
    spare_blocks: int = 0
    """The free blocks that hits may take before they have a place."""


class _Hit(NamedTuple):
    """A request that is loading or has just loaded, and that later requests may have to wait for."""

    due: Moment
    """The time at which its load should end, and the step in which the load began."""
    tokens_to_compute: int
    tier: Tier | None = None
    computed_at: float = 0.0
    """When vLLM would have computed the loaded tokens. Until then the request would have had a place anyway."""


class Overtaking:
    """Remembers the requests that vLLM has skipped, and says whether the next request must wait for them.

    vLLM asks in the order of its queue, so each request that has waited in this step is ahead of the next request.
    `token_s` gives the engine's time for one prompt token. `limit_s` is the setting `hit_wait_s`.
    """

    def __init__(
        self, limit_s: float, clock: Callable[[], float], token_s: Callable[[], float | None], engine: Engine
    ) -> None:
        self._engine = engine
        self._limit_s = limit_s
        self._clock = clock
        self._token_s = token_s
        self._step = 0
        self._loading: dict[HitState, _Hit] = {}
        # Of this step.
        self._first_steps: dict[HitState, _Hit] = {}
        self._behind_lookups: set[HitState] = set()
        self._behind_loads: dict[HitState, int] = {}
        """With the blocks that each request needs."""
        self._held: HitState | None = None
        """The first request that waits for another request's load. Only a few tokens may pass it."""
        self.is_stopped = False
        """Whether no further request may begin."""

    def room(self) -> Room:
        facts, pool = self._engine.facts, self._engine.pool
        if pool is None or not facts.has_queue:
            return Room()
        # Running requests need room to grow. With priorities, vLLM would serve a loaded hit before a more urgent request.
        never_spare = pool.num_gpu_blocks if facts.is_by_priority else pool.num_gpu_blocks // 2
        free = pool.get_num_free_blocks()
        return Room(self._engine.free_places(), free, spare_blocks=free - never_spare)

    @property
    def is_stopped_by_lookup(self) -> bool:
        return self.is_stopped and bool(self._behind_lookups)

    def new_step(self) -> None:
        self._step += 1
        self._first_steps.clear()
        self._behind_lookups.clear()
        self._behind_loads.clear()
        self._held = None
        self.is_stopped = False

    # -- the requests that vLLM passes over ----------------------------------

    def loads(self, state: HitState, tokens: int, tokens_to_compute: int, expected_s: float, tier: Tier | None) -> None:
        """The request begins to load `tokens` tokens, which should take `expected_s`."""
        now = self._clock()
        due = Moment(now + max(0.0, expected_s), self._step)
        self._loading[state] = _Hit(due, tokens_to_compute, tier, now + self.compute_s(tokens))

    def has_loaded(self, state: HitState) -> None:
        """The load is over, or its request has ended."""
        self._loading.pop(state, None)

    def has_first_step(self, state: HitState, tokens_to_compute: int) -> None:
        """The request has loaded, and no later long prefill may make its first step long."""
        self._first_steps[state] = _Hit(self._now(), tokens_to_compute)

    def waits_for_lookup(self, state: HitState, asked_at: float) -> None:
        """Nobody passes this request, because the lookups of later requests would not end earlier."""
        if self._clock() < asked_at + self._limit_s:
            self._behind_lookups.add(state)

    def waits_for_other_load(self, state: HitState, tokens: int, blocks: int) -> None:
        """Later requests may pass this request, but must leave it a place, and `blocks` blocks for its `tokens` tokens.

        Each hit that passes also computes first, because vLLM prefers requests that have blocks.
        """
        since = state.yields_since = state.yields_since or self._now()
        if not self._limit_s or self._is_over(Moment(since.seconds + self.compute_s(tokens), since.step)):
            return
        self._behind_loads[state] = blocks
        if self._held is None and not self._is_over(since):
            self._held = state

    # -- the requests behind them --------------------------------------------

    def has_no_place(self, state: HitState) -> bool:
        """Whether all free places belong to earlier requests."""
        self._behind_lookups.discard(state)  # a caller may ask twice in a step
        self._behind_loads.pop(state, None)
        kept = 0 if self._engine.facts.loads_ahead else len(self._behind_lookups) + len(self._behind_loads)
        if not (kept or self._loading):
            return False
        free = max(1, self.room().places)
        if kept < free <= kept + len(self._loading):
            kept += sum(self._keeps_place(other, hit, state) for other, hit in self._loading.items())
        return kept >= free

    def may_load_without_place(self, blocks: int) -> bool:
        """Whether a hit that takes so many blocks may begin to load before it has a place in the batch.

        Otherwise its place would stay empty during the load. vLLM gives a loaded hit the next free place. That keeps
        the order if all earlier requests load from the memory, because a rank takes these loads in turn.
        """
        if self._behind_lookups or self._behind_loads or blocks > self.room().spare_blocks:
            return False
        return all(hit.tier is None for hit in self._loading.values())

    def _keeps_place(self, other: HitState, hit: _Hit, later: HitState) -> bool:
        """A request with a higher priority keeps its place until its load has ended."""
        if other.order[0] != later.order[0]:
            return other.order < later.order
        if self._engine.facts.loads_ahead or not self._limit_s:
            return False
        return other.order < later.order and not self._is_over(Moment(hit.computed_at, hit.due.step))

    def holds_back(self, state: HitState, tokens_to_compute: int, blocks: int = 0) -> bool:
        """Whether this request must wait, although it could begin now. It would take `blocks` blocks."""
        self.is_stopped = bool(self._behind_lookups) or self._takes_kept_blocks(blocks)
        if self.is_stopped:
            return True
        if self._held is not None and self._held is not state:
            self.is_stopped = not self._passes(self._held, tokens_to_compute)
            return self.is_stopped
        if not self._yields_to_hit(state, tokens_to_compute):
            return False
        self._held = state
        self._behind_loads[state] = blocks
        self.is_stopped = self._engine.facts.loads_ahead  # no place is kept then
        return True

    def _passes(self, held: HitState, tokens_to_compute: int) -> bool:
        """Whether a request may pass the `held` request. Later requests may, as long as all of them together are short."""
        if self._is_long(held.passed_by + tokens_to_compute):
            return False
        held.passed_by += tokens_to_compute
        return True

    def _is_long(self, tokens: int) -> bool:
        return tokens >= self._engine.facts.step_tokens or self.compute_s(tokens) >= LONG_PREFILL_S

    def _takes_kept_blocks(self, blocks: int) -> bool:
        return bool(self._behind_loads) and blocks + sum(self._behind_loads.values()) > self.room().blocks

    def _yields_to_hit(self, state: HitState, tokens_to_compute: int) -> bool:
        """Whether this is a long prefill that must wait for an earlier hit.

        A long prefill takes all tokens of each step, so a hit that has loaded meanwhile would wait for all of it.
        """
        if not (self._limit_s and (self._loading or self._first_steps) and self._is_long(tokens_to_compute)):
            return False
        if state.yields_since is not None and self._is_over(state.yields_since):
            return False
        if not self._has_earlier_hit(state, tokens_to_compute):
            return False
        state.yields_since = state.yields_since or self._now()
        return True

    def _has_earlier_hit(self, state: HitState, tokens_to_compute: int) -> bool:
        prefill_s = self.compute_s(tokens_to_compute)
        slow_tiers = {hit.tier for hit in self._loading.values() if self._is_over(hit.due)}
        hits = {other: hit for other, hit in self._loading.items() if hit.tier not in slow_tiers}
        latest = self._clock() + min(self._limit_s, WAIT_SHARE * max(prefill_s, LONG_PREFILL_S))
        return any(
            other.order < state.order and hit.tokens_to_compute < tokens_to_compute and hit.due.seconds < latest
            for other, hit in (hits | self._first_steps).items()
        )

    def compute_s(self, tokens: int) -> float:
        """The time that the engine needs for so many prompt tokens."""
        return tokens * (self._token_s() or UNMEASURED_TOKEN_S)

    def _now(self) -> Moment:
        return Moment(self._clock(), self._step)

    def _is_over(self, since: Moment) -> bool:
        """Whether a wait that began at `since` has reached its limit.

        It lasts at least until the steps in flight have ended, because even an instant load is reported only after
        them.
        """
        could_report = self._step > since.step + self._engine.facts.steps_in_flight + 1
        return could_report and self._clock() >= since.seconds + self._limit_s
