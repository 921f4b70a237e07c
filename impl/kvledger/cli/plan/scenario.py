"""Joins a trace with the options of `kvledger plan`: the sizes, the engines, and the time that counts."""

import functools
from collections.abc import Iterator
from dataclasses import dataclass

from msgspec.structs import replace

from kvledger.analysis.sizing import machine_code
from kvledger.analysis.sizing.fleet import Fleet, Play, play_in_python
from kvledger.analysis.sizing.models import ModelSizes
from kvledger.analysis.sizing.period import Period
from kvledger.analysis.sizing.routing import Routing, route
from kvledger.analysis.sizing.trace import Progress, Trace
from kvledger.analysis.sizing.traffic import Traffic
from kvledger.cache.packed_size import GAIN
from kvledger.cli import units
from kvledger.cli.common import error_console, fail
from kvledger.scheduler.request_log.format import Facts

NOTABLE_EXCESS = 0.02
"""If the real hit rate exceeds the best simulated rate by more than this, the command warns."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Question:
    """None leaves a value to the trace."""

    model: ModelSizes | None = None
    token_bytes: int | None = None
    state_bytes: int | None = None
    memory_bytes: int | None = None
    disk_bytes: int | None = None
    cache_bytes: int | None = None
    engines: int | None = None
    routing: Routing = Routing.RECORDED
    warm_up: float = 0.0


class Scenario:
    def __init__(self, trace: Trace, question: Question, progress: Progress) -> None:
        self.question = question
        self._trace = trace
        self._progress = progress
        self._facts_of = functools.cache(self._find_facts)
        self.facts = self._facts_of("")
        if not any(request.ids for request in trace):
            fail("the files have no prompt with a full block, so nothing can hit; use requests with longer prompts")
        self.traffic = Traffic(len(trace), trace.__getitem__, progress)
        self._play = _fastest_play(len(trace))
        at_s = self.traffic.at_s
        self.seconds = at_s[-1] - at_s[0] if trace.has_times else 0.0
        self.period = Period(at_s if trace.has_times else [], int(question.warm_up * len(trace)))
        self._recorded = sorted(set(self.traffic.engines) - {""})
        self.routing = question.routing
        if self.routing is Routing.RECORDED and not self._recorded:
            self.routing = Routing.RANDOM

    def fleet(self, routing: Routing) -> Fleet:
        targets = route(self.traffic, routing, self._engines(routing))
        advance = functools.partial(self._progress, f"engines' caches with {routing} routing")
        return Fleet(self.traffic, targets, self._facts_of, self.period, self._play, advance)

    def other_routing(self) -> Routing | None:
        """The routing to compare with, if routing can change a hit."""
        other = Routing.RANDOM if self.routing is Routing.SESSION else Routing.SESSION
        return other if self.facts.cache_size and len(self._engines(other)) > 1 else None

    def warnings(self, unlimited_hit_rate: float) -> Iterator[str]:
        yield from self._trace.warnings
        engines = self.question.engines
        if engines and self.routing is Routing.RECORDED and all(self.traffic.engines):
            yield f"--engines {engines} has no effect, because the files name their engines; add --routing session or random"
        if len(self._engines(self.routing)) > 1 and not self.facts.cache_size and self.question.cache_bytes is None:
            yield "the engines have no local prefix cache here, so the store gets all hits under any routing; add --engine-cache"
        if self.period.gaps:
            yield _gap_warning(self.period)
        if (logged := self._logged_hit_rate()) > unlimited_hit_rate + NOTABLE_EXCESS:
            yield (
                f"the logged requests had a hit rate of {logged:.1%}, but the simulation gives only "
                f"{unlimited_hit_rate:.1%} for an unlimited cache, so its hit rates are too low; it starts with empty "
                f"caches, and counts only whole blocks of up to {max(self.traffic.overlaps.block_tokens):,} tokens"
            )

    def _logged_hit_rate(self) -> float:
        """A lower bound, because only request logs from 0.7.0 on have the real hits."""
        counted = range(self.period.first, len(self._trace))
        hits = sum(prefill.hit for number in counted if (prefill := self._trace[number].prefill))
        return hits / max(1, sum(self.traffic.tokens[counted.start :]))

    def _engines(self, routing: Routing) -> list[str]:
        """The engines of the requests that are routed anew."""
        count = self.question.engines
        keeps_engines = count is None or self.routing is Routing.RECORDED
        if self._recorded and keeps_engines and routing is not Routing.RECORDED:
            return self._recorded
        return [str(number) for number in range(count or 1)]

    def _find_facts(self, engine: str) -> Facts:
        """An engine without its own facts gets the latest facts of any engine."""
        question = self.question
        facts = self._trace.facts.get(engine) or next(reversed(self._trace.facts.values()), Facts())
        if not facts.token_bytes and not facts.state_bytes:  # an engine that has not written anything back yet
            facts = replace(facts, token_bytes=max((one.token_bytes for one in self._trace.facts.values()), default=0))
        if question.model is not None:
            model = question.model.as_stored()
            facts = replace(facts, token_bytes=model.token_bytes, state_bytes=model.state_bytes, compressed=model.packs)
        given = {name: getattr(question, name) for name in ("token_bytes", "state_bytes", "memory_bytes", "disk_bytes")}
        facts = replace(facts, **{name: size for name, size in given.items() if size is not None})
        if not facts.token_bytes and not facts.state_bytes:
            fail(
                "the trace does not tell its model's sizes; add --model with its name, or --token-size, such as 320KiB"
            )
        if question.cache_bytes is None:
            return facts
        # An engine's own cache holds plain KV.
        gain = GAIN if facts.compressed else 1.0
        token_bytes, state_bytes = gain * facts.token_bytes, facts.state_bytes
        if question.model is not None:
            token_bytes, state_bytes = question.model.token_bytes, question.model.state_bytes
        return replace(
            facts,
            cache_size=question.cache_bytes,
            cache_per_token=token_bytes if question.token_bytes is None else question.token_bytes,
            cache_per_state=state_bytes if question.state_bytes is None else question.state_bytes,
        )


def _fastest_play(requests: int) -> Play:
    if requests < machine_code.WORTH_FROM_REQUESTS:
        return play_in_python
    try:
        play = machine_code.compiled_play()
    except (ImportError, OSError) as error:
        error_console.print(f"warning: {requests:,} requests are slow without numba ({error}); run `pip install numba`")
        return play_in_python
    error_console.print("compiling the calculation, which takes 10 to 20 seconds")
    return play


def _gap_warning(period: Period) -> str:
    longest = max(period.gaps, key=lambda gap: gap.seconds)
    idle_s = sum(gap.seconds for gap in period.gaps)
    gaps = f"an idle gap of {units.duration(longest.seconds)} after request {longest.after_requests:,}"
    if len(period.gaps) > 1:
        gaps += f", and {len(period.gaps) - 1:,} more with {units.duration(idle_s - longest.seconds)} in all"
    return (
        f"the requests have {gaps}; rates and wear count only the {units.duration(period.seconds)} with traffic. "
        f"If such gaps are usual, multiply the writes a day by {period.seconds / (period.seconds + idle_s):.2g}"
    )
