"""A report of `kvledger explain` as text. It ends with the verdict."""

from rich.table import Table

from kvledger.analysis.misses.causes import PASSAGES, Cause, Position
from kvledger.cli import units
from kvledger.cli.common import bar, console, wide_console
from kvledger.cli.explain.report import Report, Split, Tenant, avoidable_tokens
from kvledger.cli.explain.verdict import NOTABLE, Verdict
from kvledger.cli.explain.words import ABOUT_PASSAGES, printable, when, where, words_of

BAR = 25
MOST_TENANTS = 20
INCIDENTS = {"loss": ("The store lost its contents between", "and"), "outage": ("Lookups went unanswered from", "to")}


def show(report: Report) -> None:
    requests = units.count(report.requests, "request")
    console.print(f"{requests} in {units.duration(report.seconds)}, on {units.count(report.engines, 'engine')}.")
    subject = "The simulation" if report.simulated else "vLLM"
    console.print(
        f"{subject} computed {report.computed_tokens:,} of {report.prompt_tokens:,} prompt tokens, "
        f"so the hit rate was {_hit_rate(report)}.\n"
    )
    wide_console.print(_causes(report))
    if report.tenants:
        console.print()
        wide_console.print(_tenants(report))
        if further := len(report.tenants[MOST_TENANTS:]):
            console.print(f"--json lists {units.count(further, 'more tenant')}.")
    _show_notes(report)
    _show_groups(report)
    console.print()
    if report.verdict is not None:
        console.print(report.verdict.text, style="bold")
        _show_advice(report.verdict)
    elif report.simulated:
        console.print("These files show no avoidable cause. New request logs would also reveal changed prompts.")
    else:
        console.print("No avoidable cause accounts for a significant share of the prefill.")


def _show_notes(report: Report) -> None:
    notes = []
    for one in sorted(report.incidents, key=lambda one: one.begin):
        opening, joint = INCIDENTS[one.kind]
        times = when(one.begin, one.end, joint=joint)
        if report.verdict is None or times not in report.verdict.text:
            notes.append(f"{opening} {times}, which cost {one.tokens:,} tokens.")
    notes += [
        f"{row.share:.0%} of the prefill {ABOUT_PASSAGES}"
        for row in report.causes
        if (row.cause, row.detail) == (Cause.CHANGED, PASSAGES) and row.share >= NOTABLE
    ]
    if notes:
        console.print("\n" + "\n".join(notes))


def _show_groups(report: Report) -> None:
    """A single group would only repeat the verdict, if it has the same cause."""
    if len(report.groups) == 1 and _cause_of(report.groups[0]) == _cause_of(report):
        return
    if report.groups:
        console.print("\nFindings for each group of requests with a shared prefix:")
    for number, group in enumerate(report.groups, 1):
        if group.verdict is not None:
            figures = f"{units.count(group.requests, 'request')}, hit rate {_hit_rate(group)}"
            console.print(f"\nGroup {number}: {figures}, up to {avoidable_tokens(group):,} tokens to gain")
            console.print(f"  {group.verdict.text.replace('of the prefill', 'of its prefill', 1)}")
            _show_advice(group.verdict, "  ")


def _cause_of(split: Split) -> tuple[Cause, str] | None:
    return (split.verdict.cause, split.verdict.detail) if split.verdict else None


def _show_advice(verdict: Verdict, indent: str = "") -> None:
    if verdict.examples:
        subject = "Example: the request" if len(verdict.examples) == 1 else "Examples: the requests"
        console.print(f"{indent}{subject} that arrived at {when(*verdict.examples)}.")
    console.print(indent + verdict.remedy)


def _causes(report: Report) -> Table:
    table = Table(box=None, pad_edge=False)
    table.add_column("cause")
    table.add_column("tokens", justify="right")
    table.add_column("of the prefill", justify="right")
    table.add_column()
    for row in report.causes:
        label = words_of(row.cause, row.detail).label
        table.add_row(label, f"{row.tokens:,}", f"{row.share:.1%}", bar(BAR * row.share))
        for change in report.changes if row.cause is Cause.CHANGED and not row.detail else ():
            place = where(Position(change.position, change.end))
            table.add_row(f"  {place}", f"{change.tokens:,}", f"{change.share:.1%}")
    return table


def _tenants(report: Report) -> Table:
    table = Table(box=None, pad_edge=False)
    table.add_column("tenant")
    for heading in ("requests", "hit rate", "prefill"):
        table.add_column(heading, justify="right")
    table.add_column("largest avoidable cause")
    for tenant in report.tenants[:MOST_TENANTS]:
        figures = f"{tenant.requests:,}", _hit_rate(tenant), f"{tenant.computed_tokens:,}"
        table.add_row(name_of(tenant), *figures, _largest_cause(tenant))
    return table


def _largest_cause(tenant: Tenant) -> str:
    verdict = tenant.verdict
    if verdict is None:
        return "none"
    text = f"{verdict.share:.0%} {words_of(verdict.cause, verdict.detail).label}"
    if verdict.position is None:
        return text
    return f"{text} {where(Position(verdict.position, tenant.changes[0].end))}"


def name_of(tenant: Tenant) -> str:
    return printable(tenant.tenant) or "no cache_salt"


def _hit_rate(split: Split) -> str:
    return f"{(split.prompt_tokens - split.computed_tokens) / max(1, split.prompt_tokens):.1%}"
