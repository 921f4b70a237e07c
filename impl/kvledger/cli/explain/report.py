"""What `kvledger explain` says of its tallies. The fields of `Report` are those of `--json`."""

from dataclasses import dataclass
from typing import Any

from kvledger.cli import units
from kvledger.cli.explain.words import ONE_PLACE, REMOVED_TEXT, where, words_of
from kvledger.misses.causes import Cause, Position
from kvledger.misses.tally import Tallies, Tally, quantile

NOTABLE = 0.05
"""A smaller share of the prefill gets no verdict."""
OF_COLD_START = frozenset({"concurrent", "no_state"})
"""These details hit a few requests for each new system prompt. They get a verdict only if they are frequent or large."""
FREQUENT = 10
LARGE = 0.25
MOST_CHANGES = 3
MOSTLY = 0.75


@dataclass(frozen=True, slots=True, kw_only=True)
class Share:
    cause: Cause
    detail: str
    tokens: int
    share: float
    """Of the computed tokens."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    position: int
    """So many tokens before the change are equal."""
    end: int
    """The first changed token stands before this position."""
    tokens: int
    share: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    cause: Cause
    detail: str
    share: float
    position: int | None
    """Of a change that causes most of `share`."""
    text: str
    remedy: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Split:
    requests: int
    prompt_tokens: int
    computed_tokens: int
    causes: list[Share]
    """The largest comes first."""
    changes: list[Change]
    verdict: Verdict | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Tenant(Split):
    tenant: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Report(Split):
    seconds: float
    engines: int
    simulated: bool
    """Whether the records lack the real hits."""
    tenants: list[Tenant]
    warnings: list[str]


def make_report(tallies: Tallies) -> Report:
    tenants = [Tenant(tenant=name, **_split(tally)) for name, tally in tallies.by_tenant.items()]
    return Report(
        **_split(tallies.whole),
        seconds=tallies.seconds,
        engines=len(tallies.engines),
        simulated=tallies.is_simulated,
        tenants=sorted(tenants, key=lambda tenant: -tenant.computed_tokens),
        warnings=tallies.warnings,
    )


def _split(tally: Tally) -> dict[str, Any]:
    computed = tally.tokens.total()
    causes = [
        Share(cause=cause, detail=detail, tokens=tokens, share=tokens / computed)
        for (cause, detail), tokens in tally.tokens.most_common()
        if tokens
    ]
    changes = [
        Change(position=position.first, end=position.end, tokens=tokens, share=tokens / computed)
        for position, tokens in tally.changes(MOST_CHANGES)
    ]
    avoidable = [row for row in causes if _needs_verdict(row, tally)]
    return {
        "requests": tally.requests,
        "prompt_tokens": tally.prompt_tokens,
        "computed_tokens": computed,
        "causes": causes,
        "changes": changes,
        "verdict": _verdict(avoidable[0], changes, tally) if avoidable else None,
    }


def _needs_verdict(row: Share, tally: Tally) -> bool:
    is_cold_start = row.detail in OF_COLD_START and tally.requests_by_detail[row.detail] < FREQUENT
    least = LARGE if is_cold_start else NOTABLE
    return row.cause is not Cause.NEW and row.share >= least


def _verdict(largest: Share, changes: list[Change], tally: Tally) -> Verdict:
    _, finding, remedy = words_of(largest.cause, largest.detail)
    position = None
    if largest.cause is Cause.CHANGED:
        if 2 * changes[0].tokens > largest.tokens:
            position = changes[0].position
            finding = _one_change(changes[0], largest)
            remedy = ONE_PLACE
        if tally.behind_removed_text >= MOSTLY * largest.tokens:
            remedy = REMOVED_TEXT
    text = f"{largest.share:.0%} of the prefill {finding}."
    if largest.cause is Cause.EVICTED and (idle_s := quantile(tally.evicted_tokens, 0.5)):
        text += f" They typically came back after {units.duration(idle_s)}."
    return Verdict(
        cause=largest.cause, detail=largest.detail, share=largest.share, position=position, text=text, remedy=remedy
    )


def _one_change(change: Change, of_all: Share) -> str:
    place = where(Position(change.position, change.end))
    if of_all.share - change.share < 0.01:
        return f"follows a change {place} of otherwise equal prompts"
    return f"follows a change of otherwise equal prompts, mostly {place}"
