"""The arguments of `kvledger plan`."""

import dataclasses
import json
import math
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, cast

import typer

from kvledger.cli.common import AsJson, console, error_console, fail, told
from kvledger.cli.plan.plot import draw
from kvledger.cli.plan.report import make_report
from kvledger.cli.plan.scenario import Question, Scenario
from kvledger.cli.plan.show import show
from kvledger.cli.traces import Plot, check_plot, long_work, trace_paths, write_plot
from kvledger.settings import config_values
from kvledger.sizing.format import MOST_TOKENS, TimeUnit
from kvledger.sizing.models import model_sizes
from kvledger.sizing.routing import Routing
from kvledger.sizing.trace import read_trace

MOST_ENGINES = 100_000
_DRIVE_SIZE = re.compile(r"([0-9.]+)\s*([GTP])B?")


def _bytes(text: str, option: str | None = None) -> int:
    try:
        return cast("int", config_values.size(at_least=0)(text))
    except config_values.UnusableError as error:
        raise typer.BadParameter(f"{text!r} is no size; {error}", param_hint=option) from error


def _size(text: str) -> Any:
    return typer.Option(metavar="SIZE", parser=_bytes, help=text)


def plan(
    files: Annotated[
        list[Path],
        typer.Argument(metavar="FILE...", help="Request records (record_dir), or traces of other tools."),
    ],
    model: Annotated[
        str | None, typer.Option(metavar="NAME", help="Take the sizes of this model, such as moonshotai/Kimi-K3.")
    ] = None,
    kv_cache_dtype: Annotated[
        str | None, typer.Option(metavar="TYPE", help="With --model: the type of the KV, such as bf16 or fp8.")
    ] = None,
    token_size: Annotated[int | None, _size("The size of one token's KV in the store, such as 320KiB.")] = None,
    state_size: Annotated[
        int | None, _size("The size of the Mamba state and sliding windows of one prompt, such as 185MiB.")
    ] = None,
    memory: Annotated[int | None, _size("The current size of the store's memory.")] = None,
    disk: Annotated[
        str | None, typer.Option(metavar="SIZE", help="The current size of the disk tier (disk_size). TB means TiB.")
    ] = None,
    engines: Annotated[
        int | None,
        typer.Option(
            min=1, max=MOST_ENGINES, help="Route to so many engines. Default: those of the request records, or 1."
        ),
    ] = None,
    routing: Annotated[
        Routing | None,
        typer.Option(
            help="How a request finds its engine. Default: recorded, or random if the trace names no engines."
        ),
    ] = None,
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
        int | None,
        typer.Option(min=1, max=MOST_TOKENS, help="The trace's block size in tokens. Default: that of its format."),
    ] = None,
    time_unit: Annotated[
        TimeUnit | None, typer.Option(help="The unit of the trace's timestamps. Default: that of its format.")
    ] = None,
    plot: Plot = None,
    as_json: AsJson = False,
) -> None:
    """Calculate the hit rate, the reads and the wear for each size of the store's memory or disk.

    Set record_dir on your engines, and name the request records of all engines of a store. The command replays their requests
    on simulated LRU caches. A record contains the sizes of its model and its store, and the options override them. Another
    trace needs --model or --token-size. All sizes count in powers of 1024, so GB means GiB.

    The command also compares write-through with write-back, and tells which write_policy to choose.

    The exit code is 1 if a file cannot be used or the model's sizes are unknown, and 2 for a wrong argument.
    """
    size_texts = sizes.split(",") if sizes else []
    wanted = [_bytes(text, "--sizes") for text in size_texts]
    if 0 in wanted:
        raise typer.BadParameter(f"{sizes!r} has a size of 0; leave that size out", param_hint="--sizes")
    if math.isnan(warm_up):
        raise typer.BadParameter("nan is no share; give a number such as 0.3", param_hint="--warm-up")
    if plot is not None:
        check_plot(plot)
    if kv_cache_dtype is not None and model is None:
        fail(f"--kv-cache-dtype {kv_cache_dtype} changes only the sizes of --model; add --model, or leave it out")
    with told(), long_work() as progress:
        question = Question(
            model=None if model is None else model_sizes(model, kv_cache_dtype),
            token_bytes=token_size,
            state_bytes=state_size,
            memory_bytes=memory,
            disk_bytes=None if disk is None else _bytes(disk, "--disk"),
            cache_bytes=engine_cache,
            engines=engines,
            routing=routing or Routing.RECORDED,
            warm_up=warm_up,
        )
        with read_trace(trace_paths(files), block_tokens, progress, time_unit) as trace:
            report = make_report(Scenario(trace, question, progress), wanted, progress)
    report.warnings.extend(_unit_warning("--disk", [disk or ""]))
    report.warnings.extend(_unit_warning("--sizes", size_texts))
    for warning in report.warnings:
        error_console.print(f"warning: {warning}")
    if as_json:
        console.print(json.dumps(dataclasses.asdict(report)))
    else:
        show(report)
    if plot is not None:
        write_plot(draw(report), plot)


def _unit_warning(option: str, sizes: Sequence[str]) -> Iterator[str]:
    """Drives are sold in powers of 1000. One example is enough for a list."""
    for size in map(str.strip, sizes):
        if match := _DRIVE_SIZE.fullmatch(size.upper()):
            number, letter = match.groups()
            of_drive = float(number) * (1000 / 1024) ** (3 + "GTP".index(letter))
            yield (
                f"{option} {size} counts as {number} {letter}iB, as in kvledger's settings; "
                f"for a drive that is sold as {number} {letter}B, give {of_drive:.3f}{letter}iB"
            )
            return
