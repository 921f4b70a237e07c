"""The arguments of `kvledger explain`."""

import dataclasses
import json
from pathlib import Path
from typing import Annotated

import typer

from kvledger.cli.common import AsJson, console, error_console, told
from kvledger.cli.explain.report import make_report
from kvledger.cli.explain.show import show
from kvledger.cli.explain.simulated import simulate
from kvledger.cli.traces import Plot, check_plot, long_work, trace_paths, write_plot
from kvledger.sizing.trace import read_trace


def explain(
    records: Annotated[
        list[Path], typer.Argument(metavar="RECORDS...", help="Request records: files or directories of record_dir.")
    ],
    by_tenant: Annotated[bool, typer.Option("--by-tenant", help="Also split the prefill by cache_salt.")] = False,
    plot: Plot = None,
    as_json: AsJson = False,
) -> None:
    """Tell why prompts miss, and what to do about it.

    Set record_dir on your engines, and name the request records of all engines of a store. The command splits their prefill
    into new text, evicted prompts, changed prompts, and further causes. It ends with the largest cause that you can avoid.

    The exit code is 1 if a file cannot be read or the plot cannot be written, and 2 for a wrong argument.
    """
    from kvledger.misses.records import tally_records  # other commands start without NumPy

    if plot is not None:
        check_plot(plot)
    with told(), long_work() as progress, read_trace(trace_paths(records), progress=progress) as trace:
        tallies = tally_records(trace, progress, by_tenant=by_tenant)
        if not tallies.whole.requests:
            tallies = simulate(trace, progress)
    report = make_report(tallies)
    for warning in report.warnings:
        error_console.print(f"warning: {warning}")
    if as_json:
        console.print(json.dumps(dataclasses.asdict(report)))
    else:
        show(report)
    if plot is not None:
        from kvledger.cli.explain.plot import draw

        write_plot(draw(report, tallies.periods), plot)
