"""A report of `kvledger explain` as a picture: the causes, and below them the tenants or the course of time."""

import math
import textwrap
from collections.abc import Sequence
from itertools import accumulate
from operator import add

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from kvledger.analysis.misses.causes import Cause
from kvledger.analysis.misses.tally import Period
from kvledger.cli.explain.report import Report
from kvledger.cli.explain.show import MOST_TENANTS, name_of
from kvledger.cli.explain.words import when, words_of

COLOURS = {
    Cause.NEW: "#b8b8b8",
    Cause.EVICTED: "#0072b2",
    Cause.CHANGED: "#d55e00",
    Cause.NOT_LOADED: "#009e73",
    Cause.NEVER_STORED: "#e69f00",
    Cause.OTHER_KEYS: "#cc79a7",
}
MOST_CAUSES = 12
MOST_TIMES = 4
ROW_INCHES = 0.3


def draw(report: Report, periods: Sequence[Period]) -> Figure:
    heights = [ROW_INCHES * max(2, len(report.causes[:MOST_CAUSES]))]
    if report.tenants:
        heights.append(ROW_INCHES * max(2, len(report.tenants[:MOST_TENANTS])))
    elif periods:
        heights.append(2.2)
    figure = Figure(figsize=(8, 0.5 + sum(heights) + 0.6 * len(heights)), layout="constrained")
    rows = figure.subplots(len(heights), squeeze=False, height_ratios=heights)[:, 0]
    figure.suptitle(textwrap.fill(report.verdict.text, 90) if report.verdict else "Prefill by cause", size=11)
    _draw_causes(rows[0], report)
    if report.tenants:
        _draw_tenants(rows[1], report)
    elif periods:
        _draw_periods(rows[1], periods)
    for axes in rows:
        axes.spines[["top", "right"]].set_visible(False)
    return figure


def _draw_causes(axes: Axes, report: Report) -> None:
    """These bars are also the legend of the lower picture."""
    causes = report.causes[:MOST_CAUSES]
    labels = [words_of(row.cause, row.detail).label for row in causes]
    bars = axes.barh(labels, [100 * row.share for row in causes], color=[COLOURS[row.cause] for row in causes])
    axes.bar_label(bars, fmt="{:.1f}%", padding=3)
    axes.invert_yaxis()
    axes.set(xlim=(0, 100), xlabel="% of the simulated prefill" if report.simulated else "% of the prefill")


def _draw_tenants(axes: Axes, report: Report) -> None:
    tenants = report.tenants[:MOST_TENANTS]
    left = [0.0] * len(tenants)
    for cause, colour in COLOURS.items():
        tokens = [sum(row.tokens for row in tenant.causes if row.cause is cause) for tenant in tenants]
        widths = [100 * count / max(1, report.computed_tokens) for count in tokens]
        axes.barh([name_of(tenant) for tenant in tenants], widths, left=left, color=colour)
        left = list(map(add, left, widths))
    axes.invert_yaxis()
    axes.set(xlabel="% of the prefill, by tenant")


def _draw_periods(axes: Axes, periods: Sequence[Period]) -> None:
    """The axis counts requests, so that idle hours take no room."""
    edges = [0, *accumulate(period.requests for period in periods)]
    bottom = [0.0] * len(periods)
    for cause, colour in COLOURS.items():
        heights = [100 * period.tokens[cause] / max(1, period.prompt_tokens) for period in periods]
        top = list(map(add, bottom, heights))
        axes.stairs(top, edges, baseline=bottom, fill=True, color=colour, linewidth=0)
        bottom = top
    ticks = range(0, len(periods), math.ceil(len(periods) / MOST_TIMES))
    labels = [when(periods[tick].begin_ms)[: len("YYYY-MM-DD hh:mm:ss")].replace(" ", "\n") for tick in ticks]
    axes.set_xticks([edges[tick] for tick in ticks], labels)
    axes.set(
        xlim=(0, edges[-1]),
        xlabel="requests in order of arrival (times in UTC)",
        ylabel="prefill\n(% of prompt tokens)",
    )
    axes.set_ylim(bottom=0)
