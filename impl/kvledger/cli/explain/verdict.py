"""Chooses the largest cause that somebody can avoid, and the remedy that the evidence supports."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from kvledger.analysis.misses.causes import NO_ANSWER, Cause, Incidents, Pattern, Position
from kvledger.analysis.misses.places import quantile
from kvledger.analysis.misses.tally import Tallies, Tally
from kvledger.cli import units
from kvledger.cli.explain import words
from kvledger.cli.explain.words import when, where, words_of

NOTABLE = 0.05
"""A smaller share of the prefill gets no verdict."""
OF_COLD_START = frozenset({"concurrent", "no_state"})
"""These details hit a few requests for each new system prompt. They get a verdict only if they are frequent or large."""
FREQUENT = 10
LARGE = 0.25
MOSTLY = 0.75
REORDERED_SHARE = 0.25
"""A request log lacks the marks of a hit, so it shows only some of the reorderings."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    cause: Cause
    detail: str
    share: float
    position: int | None
    """Of a change that causes most of `share`."""
    text: str
    remedy: str
    examples: list[int]
    """The timestamps of an earlier request, if it is known, and of a request that has computed its text again."""


def verdict_of(
    tally: Tally, tallies: Tallies, counts: Callable[[Cause, str], bool] = lambda *_: True
) -> Verdict | None:
    """`tally` is a part of `tallies`. Only the causes that pass `counts` can become the verdict."""
    computed = tally.tokens.total()
    for (cause, detail), tokens in tally.tokens.most_common():
        is_cold_start = detail in OF_COLD_START and tally.requests_by_detail[detail] < FREQUENT
        is_large = tokens > 0 and tokens / computed >= (LARGE if is_cold_start else NOTABLE)
        if is_large and words_of(cause, detail).remedy and counts(cause, detail):
            return _verdict(cause, detail, tokens / computed, tally, tallies)
    return None


def _verdict(cause: Cause, detail: str, share: float, tally: Tally, tallies: Tallies) -> Verdict:
    _, finding, remedy = words_of(cause, detail)
    place = None
    more = ""
    if cause is Cause.CHANGED:
        place, more = _place(tally)
        remedy = _change_remedy(tally.patterns) or (words.ONE_PLACE if place else remedy)
    elif cause is Cause.EVICTED and not detail:
        more, other_remedy = _why_gone(tally, tallies.whole.tokens[cause, detail], tallies.incidents)
        remedy = other_remedy or remedy
    elif detail == NO_ANSWER and tallies.incidents.outages:
        begin_ms, end_ms, _ = tallies.incidents.outages[0]
        which = "The" if len(tallies.incidents.outages) == 1 else "The costliest"
        more = f". {which} outage affected requests from {when(begin_ms, end_ms, joint='to')}"
    return Verdict(
        cause=cause,
        detail=detail,
        share=share,
        position=place.first if place else None,
        text=f"{share:.0%} of the prefill {finding}{more}.",
        remedy=remedy,
        examples=[round(tallies.arrivals_ms[number]) for number in tally.example(cause, detail, place)],
    )


def _place(tally: Tally) -> tuple[Position | None, str]:
    """The place that causes most of the changed tokens, and the words that go on from "a change"."""
    changed = tally.patterns.total()
    place, tokens = tally.changes()[0]
    if changed - tokens < 0.01 * tally.tokens.total():
        return place, f" {where(place)}"
    if 2 * tokens > changed:
        return place, f", mostly {where(place)}"
    firsts: Counter[int] = Counter()
    ends: Counter[int] = Counter()
    for position, tokens in (tally.changed_tokens + tally.moving_tokens).items():
        firsts[position.first] += tokens
        ends[position.end] += tokens
    return None, f" whose position varies, mostly {where(Position(quantile(firsts, 0.1), quantile(ends, 0.9)))}"


def _change_remedy(patterns: Counter[Pattern]) -> str:
    telling = max(1, patterns.total() - patterns[Pattern.PASSAGE])  # a passage says nothing about the change
    for pattern, remedy in words.CHANGE_REMEDIES.items():
        if patterns[pattern] >= (REORDERED_SHARE if pattern is Pattern.REORDERED else MOSTLY) * telling:
            return remedy
    return ""


def _why_gone(tally: Tally, all_evicted: int, incidents: Incidents) -> tuple[str, str]:
    """A further sentence, and a remedy unless the store is simply too small. All tenants share the store's fate."""
    if 2 * sum(loss.tokens for loss in incidents.losses) > all_evicted:
        begin_ms, end_ms, _ = incidents.losses[0]
        how_often = "" if len(incidents.losses) == 1 else " several times. The costliest loss was"
        return f". The store lost its contents{how_often} between {when(begin_ms, end_ms)}", words.LOST
    idle_s = quantile(tally.evicted_tokens, 0.5)
    more = f". The median time since their last use was {units.duration(idle_s)}" if idle_s else ""
    if not incidents.knows_size:
        return more, words.SIZE_UNKNOWN
    return more, words.TOO_EARLY if 2 * incidents.early_tokens > all_evicted else ""
