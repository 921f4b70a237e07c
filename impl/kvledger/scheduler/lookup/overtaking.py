"""Keeps a long prefill from overtaking an earlier hit.

vLLM passes over a request that loads. A long prefill that begins meanwhile takes all tokens of each step, so the loaded hit
waits for the whole prefill. Therefore that prefill is told to ask again until the hit has had its first step. The model allows
an admission to wait at any time (`MayIdle`); here the wait has a limit.
"""

from collections.abc import Callable
from typing import NamedTuple

from kvledger.scheduler.lookup.hit_state import HitState, Moment
from kvledger.tier import Tier

LONG_PREFILL_S = 0.2
"""A prefill is long if it takes this time, or fills a whole step."""
UNMEASURED_TOKEN_S = 1e-4
WAIT_SHARE = 1 / 3
"""A prefill waits only for a load that should end within this share of the prefill's time, because the GPU may idle."""


class _Hit(NamedTuple):
    due: Moment
    """The time at which its load should end, and the step in which the load began."""
    tokens_to_compute: int
    tier: Tier | None = None


class Overtaking:
    """`token_s` gives the engine's time for one prompt token. `limit_s` is the setting `hit_wait_s`."""

    def __init__(self, limit_s: float, clock: Callable[[], float], token_s: Callable[[], float | None]) -> None:
        self.step_tokens = 8192
        self.steps_in_flight = 1
        self._limit_s = limit_s
        self._clock = clock
        self._token_s = token_s
        self._step = 0
        self._loading: dict[HitState, _Hit] = {}
        self._in_this_step: dict[HitState, _Hit] = {}
        self._has_held_back = False

    def loads(self, state: HitState, tokens_to_compute: int, expected_s: float, tier: Tier | None) -> None:
        """The request's load begins, and should take `expected_s`."""
        due = Moment(self._clock() + max(0.0, expected_s), self._step)
        self._loading[state] = _Hit(due, tokens_to_compute, tier)

    def has_loaded(self, state: HitState) -> None:
        """The load is over, or its request has ended."""
        self._loading.pop(state, None)

    def goes_first(self, state: HitState, tokens_to_compute: int = 0) -> None:
        """No later long prefill may begin in this step. The request waits for its lookup, or has its first step."""
        self._in_this_step[state] = _Hit(self._now(), tokens_to_compute)

    def new_step(self) -> None:
        self._step += 1
        self._has_held_back = False
        self._in_this_step.clear()

    def holds_back(self, state: HitState, tokens_to_compute: int) -> bool:
        """Whether the request shall ask again. vLLM asks in the order of its queue."""
        if not (self._limit_s and (self._loading or self._in_this_step)):
            return False
        prefill_s = tokens_to_compute * (self._token_s() or UNMEASURED_TOKEN_S)
        if prefill_s < LONG_PREFILL_S and tokens_to_compute < self.step_tokens:
            return False
        if state.yields_since is not None and self._is_over(state.yields_since):
            return False
        # The long prefills behind the first keep their order. They would wait anyway, so their own time does not run yet.
        if not self._has_held_back and self._has_earlier_hit(state, tokens_to_compute, prefill_s):
            state.yields_since = state.yields_since or self._now()
            self._has_held_back = True
        return self._has_held_back

    def _has_earlier_hit(self, state: HitState, tokens_to_compute: int, prefill_s: float) -> bool:
        slow_tiers = {hit.tier for hit in self._loading.values() if self._is_over(hit.due)}
        hits = {other: hit for other, hit in self._loading.items() if hit.tier not in slow_tiers}
        latest = self._clock() + min(self._limit_s, WAIT_SHARE * max(prefill_s, LONG_PREFILL_S))
        return any(
            other.order < state.order and hit.tokens_to_compute < tokens_to_compute and hit.due.seconds < latest
            for other, hit in (hits | self._in_this_step).items()
        )

    def _now(self) -> Moment:
        return Moment(self._clock(), self._step)

    def _is_over(self, since: Moment) -> bool:
        """Even an instant load is reported only behind the steps in flight, and those steps may be long."""
        could_report = self._step > since.step + self.steps_in_flight + 1
        return could_report and self._clock() >= since.seconds + self._limit_s
