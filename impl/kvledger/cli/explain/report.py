"""What `kvledger explain` says of its tallies. The fields of `Report` are those of `--json`.

Each `share` is a fraction of the `computed_tokens` of the report, group or tenant that contains it. Times are in
milliseconds since 1970, and positions count tokens from 0. `Verdict` is defined in `verdict.py`.
"""

from dataclasses import dataclass, replace
from typing import Any

from kvledger.analysis.misses.causes import Cause
from kvledger.analysis.misses.tally import Tallies, Tally
from kvledger.cli.explain.verdict import MOSTLY, Verdict, verdict_of
from kvledger.cli.explain.words import words_of

MOST_GROUPS = 20
LEAST_GROUP = 0.005
"""A group is listed if its verdict has at least this share of the whole prefill."""
REASONS_OF_REQUEST = frozenset({"no_state", "request_option", "needs_all_tokens", "unknown_input"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Share:
    cause: Cause
    detail: str
    """Empty, or a finer cause from `words.py`. For `not_loaded`, it is the reason of the per-request log line."""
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
class Incident:
    kind: str
    """Either `loss` or `outage`."""
    begin: int
    end: int
    """Both are timestamps like those of the request logs."""
    tokens: int
    share: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Split:
    requests: int
    prompt_tokens: int
    computed_tokens: int
    causes: list[Share]
    """The largest comes first."""
    changes: list[Change]
    """Up to three places where changes cost the most."""
    verdict: Verdict | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Tenant(Split):
    tenant: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Report(Split):
    seconds: float
    engines: int
    simulated: bool
    """Whether the request logs lack the real hits."""
    tenants: list[Tenant]
    groups: list[Split]
    """Requests with a shared prefix, if their client can avoid some prefill. The largest verdict comes first."""
    incidents: list[Incident]
    """Up to ten of each kind. Their tokens are also counted in `causes`."""
    warnings: list[str]


def make_report(tallies: Tallies) -> Report:
    tenants = [
        Tenant(tenant=name, **_split(tally, verdict_of(tally, tallies))) for name, tally in tallies.by_tenant.items()
    ]
    groups = _groups(tallies)
    return Report(
        **_split(tallies.whole, _with_groups(verdict_of(tallies.whole, tallies), groups, tallies.whole)),
        seconds=tallies.seconds,
        engines=len(tallies.engines),
        simulated=tallies.is_simulated,
        tenants=sorted(tenants, key=lambda tenant: -tenant.computed_tokens),
        groups=groups,
        incidents=_incidents(tallies),
        warnings=tallies.warnings,
    )


def avoidable_tokens(split: Split) -> int:
    return round(split.verdict.share * split.computed_tokens) if split.verdict else 0


def _split(tally: Tally, verdict: Verdict | None) -> dict[str, Any]:
    computed = tally.tokens.total()
    causes = [
        Share(cause=cause, detail=detail, tokens=tokens, share=tokens / computed)
        for (cause, detail), tokens in tally.tokens.most_common()
        if tokens
    ]
    changes = [
        Change(position=position.first, end=position.end, tokens=tokens, share=tokens / computed)
        for position, tokens in tally.changes()
    ]
    return {
        "requests": tally.requests,
        "prompt_tokens": tally.prompt_tokens,
        "computed_tokens": computed,
        "causes": causes,
        "changes": changes,
        "verdict": verdict,
    }


def _groups(tallies: Tallies) -> list[Split]:
    least = max(1, LEAST_GROUP * tallies.whole.tokens.total())
    large = [tally for tally in tallies.groups if tally.tokens.total() >= least]
    groups = [Split(**_split(tally, verdict_of(tally, tallies, _is_up_to_client))) for tally in large]
    groups.sort(key=avoidable_tokens, reverse=True)
    return [group for group in groups if avoidable_tokens(group) >= least][:MOST_GROUPS]


def _is_up_to_client(cause: Cause, detail: str) -> bool:
    """The store's troubles and new weights hit all applications alike."""
    if cause is Cause.NOT_LOADED:
        return detail in REASONS_OF_REQUEST
    return cause is not Cause.EVICTED and detail != "weights"


def _with_groups(verdict: Verdict | None, groups: list[Split], whole: Tally) -> Verdict | None:
    """The changes of several applications have no common remedy, so the verdict points to the largest."""
    if verdict is None or verdict.cause is not Cause.CHANGED:
        return verdict
    changed = [
        (number, group.verdict, avoidable_tokens(group))
        for number, group in enumerate(groups, 1)
        if group.verdict and group.verdict.cause is Cause.CHANGED
    ]
    if len(changed) < 2:
        return verdict
    number, largest, tokens = changed[0]
    if tokens >= MOSTLY * whole.patterns.total():
        return verdict
    text = f"{verdict.share:.0%} of the prefill {words_of(Cause.CHANGED, '').finding}, in several groups of requests."
    return replace(verdict, text=text, remedy=f"Start with group {number}. {largest.remedy}", examples=largest.examples)


def _incidents(tallies: Tallies) -> list[Incident]:
    computed = tallies.whole.tokens.total()
    found = tallies.incidents
    return [
        Incident(kind=kind, begin=round(begin_ms), end=round(end_ms), tokens=tokens, share=tokens / computed)
        for kind, incidents in (("loss", found.losses), ("outage", found.outages))
        for begin_ms, end_ms, tokens in incidents
    ]
