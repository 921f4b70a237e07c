"""Curves as SVG files that stay the same when they are drawn again from the same figures."""

from dataclasses import replace
from pathlib import Path

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import StrMethodFormatter

from bench.harness import COMPUTED_SHARE, IN_TREE, KVLEDGER, RAW, Curve

UNLIMITED = "plan, endless store"
CONNECTORS = ("kvledger, memory", "in-tree, memory")
"""The two series that the plot of a replay compares."""
LABELS = {
    IN_TREE: "in-tree connector",
    KVLEDGER: "kvledger",
    RAW: "raw Mooncake call",
    "in-tree, memory": "vLLM's in-tree connector",
    "kvledger, memory": "kvledger",
    UNLIMITED: "unlimited cache (calculated)",
}
COLOURS = {
    IN_TREE: "#b3541e",
    KVLEDGER: "#1f6f8b",
    RAW: "#888888",
    "in-tree, memory": "#b3541e",
    "kvledger, memory": "#1f6f8b",
    "kvledger, folder": "#5aa469",
    "kvledger, not packed": "#8b5fbf",
    "no store": "#444444",
    UNLIMITED: "#777777",
    "computed": "#444444",
    "in the local cache": "#aaaaaa",
}
OTHER = "#5aa469"


def write(curve: Curve, path: Path) -> None:
    """One plot: a line for each series, or a bar if each series has only one point."""
    if curve.y_name == COMPUTED_SHARE:
        curve = _as_hit_rate(curve)
    with mpl.rc_context({"svg.hashsalt": curve.name, "font.size": 9}):
        figure = Figure(figsize=(6.4, 3.6 if len(curve.x) > 1 else 2.4), layout="constrained")
        (_lines if len(curve.x) > 1 else _bars)(curve, figure.subplots())
        figure.savefig(path, format="svg", metadata={"Date": None})


def _as_hit_rate(curve: Curve) -> Curve:
    """A replay as hit rates, which the manual and `kvledger plan` show too.

    Further curves would cover the two connectors, so they stand only in the table. A replay without both connectors
    shows whatever it has measured.
    """
    measured = [name for name in curve.series if not name.startswith("plan, ")]
    shown = CONNECTORS if set(CONNECTORS) <= set(measured) else measured
    rates = {name: [100 - share for share in curve.series[name]] for name in (UNLIMITED, *shown)}
    return replace(curve, y_name="hit rate, %", series=rates)


def _bars(curve: Curve, axes: Axes) -> None:
    names = list(reversed(curve.series))
    labels, colours = [LABELS.get(name, name) for name in names], [COLOURS.get(name, OTHER) for name in names]
    axes.bar_label(axes.barh(labels, [curve.series[name][0] for name in names], color=colours), fmt="%.1f", padding=3)
    axes.set_xlabel(f"{curve.y_name} ({curve.x_name}: {curve.x[0]:,.0f})")
    axes.spines[["top", "right"]].set_visible(False)


def _lines(curve: Curve, axes: Axes) -> None:
    for name, values in curve.series.items():
        marker = "o" if len(values) <= 20 else ""
        # An earlier commit has a dashed line in the colour of today's kvledger.
        todays = name if name in COLOURS else f"{KVLEDGER}, {name.rpartition(', ')[2]}"
        style = "--" if todays != name and todays in COLOURS else "-"
        if name == UNLIMITED:
            style, marker = ":", ""
        label = LABELS.get(name, name)
        axes.plot(curve.x, values, linestyle=style, label=label, color=COLOURS.get(todays), marker=marker, markersize=4)
    if curve.log_x:
        axes.set_xscale("log", base=2)
        axes.set_xticks(curve.x, [f"{x:,.0f}" for x in curve.x])
    else:
        axes.xaxis.set_major_formatter(StrMethodFormatter("{x:,.0f}"))
    if curve.log_y:
        axes.set_yscale("log")
    else:
        axes.set_ylim(bottom=0)
    axes.set_xlabel(curve.x_name)
    axes.set_ylabel(curve.y_name)
    axes.grid(alpha=0.3)
    axes.legend(frameon=False)
