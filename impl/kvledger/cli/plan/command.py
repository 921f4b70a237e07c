"""The arguments of `kvledger plan`."""

import math
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, cast

import typer

from kvledger.analysis.sizing.models import model_sizes
from kvledger.analysis.sizing.routing import Routing
from kvledger.analysis.sizing.trace import read_trace
from kvledger.cli.common import AsJson, fail, told
from kvledger.cli.plan.report import make_report
from kvledger.cli.plan.scenario import Question, Scenario
from kvledger.cli.plan.show import show
from kvledger.cli.traces import Plot, check_plot, long_work, print_report, trace_paths, write_plot
from kvledger.scheduler.request_log.format import MOST_TOKENS, TimeUnit
from kvledger.settings import config_values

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
        typer.Argument(metavar="FILE...", help="Request logs from record_dir, or workload traces from other tools."),
    ],
    model: Annotated[
        str | None, typer.Option(metavar="NAME", help="Use the KV sizes of this model, such as moonshotai/Kimi-K3.")
    ] = None,
    kv_cache_dtype: Annotated[
        str | None, typer.Option(metavar="TYPE", help="The KV cache data type for --model, such as bf16 or fp8.")
    ] = None,
    token_size: Annotated[
        int | None, _size("The size of one token's KV in the store, after any packing, such as 221KiB.")
    ] = None,
    state_size: Annotated[
        int | None, _size("The size of one prompt's Mamba state and sliding windows, such as 185MiB.")
    ] = None,
    memory: Annotated[int | None, _size("The current size of the store's memory.")] = None,
    disk: Annotated[
        str | None, typer.Option(metavar="SIZE", help="The current size of the disk tier (disk_size). TB means TiB.")
    ] = None,
    engines: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            max=MOST_ENGINES,
            help="The number of engines to simulate. Default: as in the request logs, or 1.",
        ),
    ] = None,
    routing: Annotated[
        Routing | None,
        typer.Option(
            help="How requests are routed to engines; session means sticky routing. Default: recorded, or random "
            "if the files name no engines."
        ),
    ] = None,
    engine_cache: Annotated[
        int | None,
        _size("The size of each engine's local prefix cache. Count KV that is replicated across ranks only once."),
    ] = None,
    sizes: Annotated[
        str | None, typer.Option(metavar="A,B", help="The tier sizes to simulate, such as 256GiB,1TiB.")
    ] = None,
    warm_up: Annotated[
        float,
        typer.Option(
            metavar="FRACTION",
            min=0,
            max=0.9,
            help="The fraction of requests, such as 0.3, that only warm the cache and are not counted.",
        ),
    ] = 0.0,
    block_tokens: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            max=MOST_TOKENS,
            help="The workload trace's block size in tokens. Default: set by its format.",
        ),
    ] = None,
    time_unit: Annotated[
        TimeUnit | None, typer.Option(help="The unit of the workload trace's timestamps. Default: set by its format.")
    ] = None,
    plot: Plot = None,
    as_json: AsJson = False,
) -> None:
    """Estimate how much memory and disk your traffic needs.

    Set record_dir on your engines, then pass the request logs of all engines that share a store. The command replays the
    requests on simulated LRU caches, and reports the hit rate, read bandwidth and disk wear for a range of sizes. It also compares
    write-through with write-back, and recommends a write_policy.

    A request log includes the sizes of its model and its store, which the options override. For a workload trace from another
    tool, add --model or --token-size. All sizes are in powers of 1024, so GB means GiB.

    The exit code is 1 if a file cannot be used or the model's sizes are unknown, and 2 for an invalid argument.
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
    print_report(report, show, as_json=as_json)
    if plot is not None:
        from kvledger.cli.plan.plot import draw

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
