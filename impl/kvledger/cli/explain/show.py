"""A report of `kvledger explain` as text. It ends with the verdict."""

from rich.table import Table

from kvledger.cli import units
from kvledger.cli.common import console, wide_console
from kvledger.cli.explain.report import Report, Split, Tenant
from kvledger.cli.explain.words import printable, where, words_of
from kvledger.misses.causes import Cause, Position

BAR = 25
MOST_TENANTS = 20


def show(report: Report) -> None:
    requests = _count(report.requests, "request")
    console.print(f"{requests} in {units.duration(report.seconds)}, on {_count(report.engines, 'engine')}.")
    subject = "The simulated prefill" if report.simulated else "The prefill"
    console.print(
        f"{subject} was {report.computed_tokens:,} of {report.prompt_tokens:,} prompt tokens, "
        f"so the hit rate was {_hit_rate(report)}.\n"
    )
    wide_console.print(_causes(report))
    if report.tenants:
        console.print()
        wide_console.print(_tenants(report))
        if further := len(report.tenants[MOST_TENANTS:]):
            console.print(f"--json lists {_count(further, 'further tenant')}.")
    console.print()
    if report.verdict is not None:
        console.print(report.verdict.text, style="bold")
        console.print(report.verdict.remedy)
    elif report.simulated:
        console.print("These request records show no avoidable cause. A new record would also show changed prompts.")
    else:
        console.print("The prefill is mostly new text. No avoidable cause is large.")


def _causes(report: Report) -> Table:
    table = Table(box=None, pad_edge=False)
    table.add_column("cause")
    table.add_column("tokens", justify="right")
    table.add_column("of the prefill", justify="right")
    table.add_column()
    mark = "█" if console.encoding.startswith("utf") else "#"
    for row in report.causes:
        label = words_of(row.cause, row.detail).label
        table.add_row(label, f"{row.tokens:,}", f"{row.share:.1%}", mark * round(BAR * row.share))
        for change in report.changes if row.cause is Cause.CHANGED else ():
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


def _count(number: int, noun: str) -> str:
    return f"1 {noun}" if number == 1 else f"{number:,} {noun}s"
