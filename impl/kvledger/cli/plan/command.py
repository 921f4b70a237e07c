"""The arguments of `kvledger plan`, and its progress."""

import dataclasses
import functools
import json
import math
from pathlib import Path
from typing import Annotated, Any, cast

import typer
from msgspec.structs import replace

from kvledger.cli.common import AsJson, console, error_console, fail, told
from kvledger.cli.plan.report import make_report
from kvledger.cli.plan.show import draw, show
from kvledger.cli.traces import check_plot, long_work, trace_paths, write_plot
from kvledger.settings import config_values
from kvledger.sizing.fleet import Fleet
from kvledger.sizing.format import MOST_TOKENS, Facts
from kvledger.sizing.sample import Sample, read_sample


def _bytes(text: str) -> int:
    try:
        return cast("int", config_values.size(at_least=0)(text))
    except config_values.UnusableError as error:
        raise typer.BadParameter(f"{text!r} is no size; {error}") from error


def _size(text: str) -> Any:
    return typer.Option(metavar="SIZE", parser=_bytes, help=text)


def plan(
    files: Annotated[
        list[Path],
        typer.Argument(metavar="FILE...", help="Files or directories of record_dir, or traces in Mooncake's format."),
    ],
    token_size: Annotated[int | None, _size("The size of one token's KV in the store, such as 320KiB.")] = None,
    state_size: Annotated[
        int | None, _size("The size of the Mamba state and sliding windows of one prompt, such as 185MiB.")
    ] = None,
    memory: Annotated[int | None, _size("The current size of the store's memory.")] = None,
    disk: Annotated[int | None, _size("The current size of the disk tier (disk_size).")] = None,
    engines: Annotated[
        int, typer.Option(min=1, help="Spread a trace's requests over this many engines, at random.")
    ] = 1,
    engine_cache: Annotated[
        int | None, _size("The size of each engine's local prefix cache. Count KV that ranks replicate only once.")
    ] = None,
    sizes: Annotated[
        str | None, typer.Option(metavar="A,B", help="Calculate these sizes, such as 256GiB,1TiB.")
    ] = None,
    warm_up: Annotated[
        float,
        typer.Option(
            min=0, max=0.9, help="The first requests warm the cache, and do not count. Give their share, such as 0.3."
        ),
    ] = 0.0,
    block_tokens: Annotated[
        int | None, typer.Option(min=1, max=MOST_TOKENS, help="The trace's block size in tokens. Default: 512.")
    ] = None,
    plot: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Also draw an SVG, PNG or PDF. Needs matplotlib.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Calculate the hit rate for each size of the store's memory or disk.

    Set record_dir on your engines, and name the records of all engines of a store. The command replays their requests
    on simulated LRU caches. A record contains the sizes of its model and its store, and the options override them. A trace in
    Mooncake's format needs at least --token-size.
    """
    wanted = [_bytes(text) for text in sizes.split(",")] if sizes else []
    if 0 in wanted:
        raise typer.BadParameter(f"{sizes!r} has a size of 0; leave that size out", param_hint="--sizes")
    if math.isnan(warm_up):
        raise typer.BadParameter("nan is no share; give a number such as 0.3", param_hint="--warm-up")
    if plot is not None:
        check_plot(plot)
    given = {"token_bytes": token_size, "state_bytes": state_size, "memory_bytes": memory, "disk_bytes": disk}
    with told(), long_work() as progress:
        sample = read_sample(trace_paths(files), block_tokens, progress)
        facts_of = functools.cache(functools.partial(_facts, sample, given, engine_cache))
        fleet = Fleet(sample, facts_of, engines, warm_up)
        report = make_report(sample, fleet, facts_of(""), wanted, progress)
    for warning in report.warnings:
        error_console.print(f"warning: {warning}")
    if as_json:
        console.print(json.dumps(dataclasses.asdict(report)))
    else:
        show(report)
    if plot is not None:
        write_plot(draw(report), plot)


def _facts(sample: Sample, given: dict[str, int | None], cache_bytes: int | None, engine: str) -> Facts:
    """An engine without its own facts gets the latest facts of any engine."""
    facts = sample.facts.get(engine) or next(reversed(sample.facts.values()), Facts())
    facts = replace(facts, **{name: size for name, size in given.items() if size is not None})
    if not facts.token_bytes and not facts.state_bytes:
        fail(
            "the trace does not tell its model's sizes; add --token-size, such as 320KiB (docs/models.md lists the sizes)"
        )
    if cache_bytes is None:
        return facts
    return replace(facts, cache_size=cache_bytes, cache_per_token=facts.token_bytes, cache_per_state=facts.state_bytes)
