"""The arguments of `kvledger explain`."""

from pathlib import Path
from typing import Annotated

import typer

from kvledger.analysis.sizing.trace import read_trace
from kvledger.cli.common import AsJson, told
from kvledger.cli.explain.report import make_report
from kvledger.cli.explain.show import show
from kvledger.cli.explain.simulated import simulate
from kvledger.cli.traces import Plot, check_plot, long_work, print_report, trace_paths, write_plot


def explain(
    logs: Annotated[
        list[Path],
        typer.Argument(metavar="RECORDS...", help="Request logs: files or directories written by record_dir."),
    ],
    by_tenant: Annotated[bool, typer.Option("--by-tenant", help="Also break the prefill down by cache_salt.")] = False,
    plot: Plot = None,
    as_json: AsJson = False,
) -> None:
    """Explain why prompts miss the cache, and what to do about it.

    Set record_dir on your engines, then pass the request logs of all engines that share a store. The command breaks their
    prefill down into new text, evicted prompts, changed prompts and other causes. It groups its findings by shared prefix,
    and ends with the largest cause that you can avoid.

    The exit code is 1 if a file cannot be read or the plot cannot be written, and 2 for an invalid argument.
    """
    from kvledger.analysis.misses.request_logs import tally_logs  # other commands start without NumPy

    if plot is not None:
        check_plot(plot)
    with told(), long_work() as progress, read_trace(trace_paths(logs), progress=progress) as trace:
        tallies = tally_logs(trace, progress, by_tenant=by_tenant)
        if not tallies.whole.requests:
            tallies = simulate(trace, progress)
    report = make_report(tallies)
    print_report(report, show, as_json=as_json)
    if plot is not None:
        from kvledger.cli.explain.plot import draw

        write_plot(draw(report, tallies.periods), plot)
