"""A report of `kvledger plan` as a picture: the hit rate, and below it the reads."""

import math
from collections.abc import Sequence

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from kvledger.cli.plan.report import Report
from kvledger.cli.plan.show import ROUTED
from kvledger.mooncake.host.memory import readable

MEMORY = "#1f6f8b"
DISK = "#5aa469"
TODAY = "#b3541e"
LABELS_ACROSS = 11
"""So many of the widest labels fit side by side."""


def draw(report: Report) -> Figure:
    has_rates = report.prompt_tokens_per_second is not None
    figure = Figure(figsize=(9, 6 if has_rates else 3.8), layout="constrained")
    panels = figure.subplots(2 if has_rates else 1, sharex=True, squeeze=False)[:, 0]
    bottom = panels[-1]
    bottom.set_xscale("log", base=2)
    _draw_hit_rates(report, panels[0])
    if has_rates:
        _draw_reads(report, bottom)
    for axes in panels:
        axes.grid(alpha=0.3)
        axes.legend(loc="upper left", bbox_to_anchor=(1, 1), frameon=False)
    todays = [size for size, _ in _todays_points(report)]
    _label_sizes(bottom, todays + [row.bytes for row in report.sizes])
    return figure


def _todays_points(report: Report) -> list[tuple[int, float]]:
    today = report.today
    if today is None:
        return []
    points = [(today.bytes, 100 * today.hit_rate)]
    if today.tier == "disk" and today.memory_bytes:
        points.append((today.memory_bytes, 100 * today.hit_rate_without_disk))
    return points


def _draw_hit_rates(report: Report, axes: Axes) -> None:
    sizes = [row.bytes for row in report.sizes]
    axes.axhline(100 * report.hit_rate_with_endless_store, linestyle="--", color="grey", label="unlimited cache")
    axes.plot(
        sizes, [100 * row.disk_hit_rate for row in report.sizes], "o-", color=DISK, label="disk tier of this size"
    )
    axes.plot(
        sizes, [100 * row.memory_hit_rate for row in report.sizes], "o-", color=MEMORY, label="memory of this size"
    )
    if report.write_back_applies:
        for tier, colour, rates in (
            ("disk tier", DISK, [row.disk_hit_rate_with_write_back for row in report.sizes]),
            ("memory", MEMORY, [row.memory_hit_rate_with_write_back for row in report.sizes]),
        ):
            percents = [100 * (rate or 0) for rate in rates]
            axes.plot(sizes, percents, "s:", color=colour, fillstyle="none", label=f"{tier} with write-back")
    axes.axhline(100 * report.hit_rate_without_store, linestyle=":", color="grey", label="no store")
    if (other := report.other_routing) is not None:
        label = f"no store, {ROUTED[other.routing]}"
        axes.axhline(100 * other.hit_rate_without_store, linestyle="-.", linewidth=1, color="black", label=label)
    if (today := report.today) is not None:
        todays_sizes, hit_rates = zip(*_todays_points(report), strict=True)
        axes.plot(todays_sizes, hit_rates, "*", color=TODAY, markersize=15, label="current size")
        if (compressed := today.hit_rate_with_compression) is not None:
            axes.plot(today.bytes, 100 * compressed, "^", color="#8b5fbf", label="with packing")
    axes.set(ylabel="hit rate, % of prompt tokens", ylim=(-3, 103))


def _draw_reads(report: Report, axes: Axes) -> None:
    rows = report.sizes
    lines = [
        ("memory, busiest minute", MEMORY, ".--", [row.memory_peak_read_bytes_per_second for row in rows]),
        ("memory, mean", MEMORY, "o-", [row.memory_read_bytes_per_second for row in rows]),
        ("disk, busiest minute", DISK, ".--", [row.disk_peak_read_bytes_per_second for row in rows]),
        ("disk, mean", DISK, "o-", [row.disk_read_bytes_per_second for row in rows]),
    ]
    for label, colour, style, rates in lines:
        axes.plot([row.bytes for row in rows], [(rate or 0) / 1e9 for rate in rates], style, color=colour, label=label)
    policy = " with write-through" if report.write_back_applies else ""
    axes.set(ylabel=f"reads{policy}, GB/s", ylim=(0, None))


def _label_sizes(axes: Axes, sizes: Sequence[int]) -> None:
    """A size gets no label if it is too near to an earlier size of the list."""
    left, right = axes.get_xlim()
    room = math.log(right / left) / LABELS_ACROSS
    labelled: list[int] = []
    for size in sizes:
        if all(abs(math.log(size / other)) >= room for other in labelled):
            labelled.append(size)
    axes.set_xticks(labelled, [readable(size).replace(" ", "\n") for size in labelled])
    axes.minorticks_off()
    axes.set_xlabel("size of the tier")
