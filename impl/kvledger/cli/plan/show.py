"""A report of `kvledger plan` for people: a table with bars, and a picture."""

from typing import TYPE_CHECKING

from rich.table import Table

from kvledger.cli import units
from kvledger.cli.common import console, wide_console
from kvledger.cli.plan.report import Report, Today

if TYPE_CHECKING:
    from matplotlib.figure import Figure

BAR = 25


def show(report: Report) -> None:
    engines = "1 engine" if report.engines == 1 else f"{report.engines:,} engines"
    state = f", and a prompt's end {units.size(report.state_bytes)}" if report.state_bytes else ""
    console.print(f"{report.requests:,} requests in {units.duration(report.seconds)}, on {engines}.")
    console.print(f"A token takes {units.size(report.token_bytes)} in the store{state}.")
    if report.sampled_requests < report.requests:
        console.print(
            f"The figures come from a sample of whole conversations, with {report.sampled_requests:,} requests."
        )
    console.print()
    wide_console.print(_table(report))
    console.print()
    console.print("The hit rate is the share of prompt tokens that need no prefill. It includes vLLM's own cache.")
    if not all(row.fills for row in report.sizes):
        console.print("* The trace does not fill this size. A longer trace may show more hits.")
    if report.today is None:
        console.print("Name your store with --memory or --disk, to see what twice its size or compression would gain.")
    else:
        _show_gains(report.today)


def _table(report: Report) -> Table:
    table = Table(box=None, pad_edge=False)
    for heading in ("size", "hit rate\nas memory", "hit rate\nas disk", "disk writes,\nTB a day"):
        table.add_column(heading, justify="right")
    table.add_column()
    today = report.today
    mark = "█" if console.encoding.startswith("utf") else "#"

    def add(size: str, memory: float, disk: float, written: float | None = None, note: str = "") -> None:
        bar = mark * round(BAR * (disk if today and today.tier == "disk" else memory))
        table.add_row(size, f"{memory:.1%}", f"{disk:.1%}", _terabytes(written), bar + note)

    add("no store", report.hit_rate_without_store, report.hit_rate_without_store)
    for row in report.sizes:
        size = units.size(row.bytes) if row.fills else f"* {units.size(row.bytes)}"
        note = " < today" if today and today.bytes == row.bytes else ""
        add(size, row.memory_hit_rate, row.disk_hit_rate, row.disk_written_bytes_per_day, note)
    add("endless", report.hit_rate_with_endless_store, report.hit_rate_with_endless_store)
    return table


def _terabytes(size: float | None) -> str:
    return "" if size is None else f"{size / 1e12:,.{1 if size >= 1e12 else 3}f}"


def _show_gains(today: Today) -> None:
    written = today.written_bytes_per_day
    writes = "" if written is None else f", and takes {_terabytes(written)} TB of writes a day"
    console.print(f"\nToday's {today.tier} of {units.size(today.bytes)} hits {today.hit_rate:.1%}{writes}.")
    changes = {
        "Twice the size": today.hit_rate_with_twice_the_size,
        "Compression of bf16 KV": today.hit_rate_with_compression,
    }
    for change, rate in changes.items():
        if rate is not None:
            saved = max(0, rate - today.hit_rate) / (1 - today.hit_rate or 1)
            console.print(f"{change} would hit {rate:.1%}, which saves {saved:.0%} of today's prefill.")


def draw(report: Report) -> "Figure":
    """Needs matplotlib."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.2, 3.8), layout="constrained")
    axes = figure.subplots()
    sizes = [row.bytes for row in report.sizes]
    axes.axhline(100 * report.hit_rate_with_endless_store, linestyle="--", color="grey", label="endless store")
    axes.plot(sizes, [100 * row.disk_hit_rate for row in report.sizes], "o-", color="#5aa469", label="as disk")
    axes.plot(sizes, [100 * row.memory_hit_rate for row in report.sizes], "o-", color="#1f6f8b", label="as memory")
    axes.axhline(100 * report.hit_rate_without_store, linestyle=":", color="grey", label="no store")
    if (today := report.today) is not None:
        axes.plot(today.bytes, 100 * today.hit_rate, "*", color="#b3541e", markersize=15, label="today")
        if (compressed := today.hit_rate_with_compression) is not None:
            axes.plot(today.bytes, 100 * compressed, "^", color="#8b5fbf", label="with compression")
    axes.set_xscale("log", base=2)
    axes.set_xticks(sizes, [units.size(size).replace(" ", "\n") for size in sizes])
    axes.set(xlabel="size of the store", ylabel="hit rate, % of prompt tokens")
    axes.grid(alpha=0.3)
    figure.legend(loc="outside right upper", frameon=False)
    return figure
