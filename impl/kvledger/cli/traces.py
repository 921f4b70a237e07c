"""What the commands that read traces share: their files, their progress, and their output."""

import contextlib
import dataclasses
import gc
import importlib.util
import json
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvledger.analysis.sizing.trace import Progress
from kvledger.cli.common import console, error_console, fail
from kvledger.runtime.clock import real_time

if TYPE_CHECKING:
    from matplotlib.figure import Figure

PROGRESS_EVERY_S = 3.0
PICTURES = (".svg", ".png", ".pdf")
NAMES = ("requests-*.jsonl*", "lookup_hashes_*.jsonl*")
"""The files that count in a directory: request logs, and LMCache's lookup log."""
Plot = Annotated[
    Path | None, typer.Option(metavar="FILE", help="Also save a plot as SVG, PNG or PDF. Requires matplotlib.")
]


def trace_paths(given: Sequence[Path]) -> list[Path]:
    """A file that is named twice is read once. Otherwise each request would hit its own copy."""
    paths: dict[Path, Path] = {}
    for one in given:
        found = sorted(path for name in NAMES for path in one.rglob(name)) if one.is_dir() else [one]
        if not found:
            fail(
                f"{one} has no file requests-*.jsonl; name a trace's file, or the record_dir of an engine with requests"
            )
        paths |= {path.resolve(): path for path in found}
    return list(paths.values())


@contextlib.contextmanager
def long_work() -> Iterator[Progress]:
    said_at = real_time()

    def say(step: str, done: float) -> None:
        nonlocal said_at
        if real_time() >= said_at + PROGRESS_EVERY_S:
            said_at = real_time()
            error_console.print(f"{step}: {done:.0%}")

    gc.disable()  # the work makes millions of lasting objects, and no cycles
    try:
        yield say
    finally:
        gc.enable()


def print_report(report: Any, show: Callable[[Any], None], *, as_json: bool) -> None:
    """`report` is a dataclass with `warnings`."""
    for warning in report.warnings:
        error_console.print(f"warning: {warning}")
    if as_json:
        console.print(json.dumps(dataclasses.asdict(report)))
    else:
        show(report)


def check_plot(path: Path) -> None:
    if path.suffix.lower() not in PICTURES:
        raise typer.BadParameter(f"{path} is no picture; use one of {', '.join(PICTURES)}", param_hint="--plot")
    if importlib.util.find_spec("matplotlib") is None:
        fail(f"--plot {path} needs matplotlib; run `pip install matplotlib`")


def write_plot(figure: "Figure", path: Path) -> None:
    try:
        figure.savefig(path)
    except OSError as error:
        fail(f"--plot {path} cannot be written ({error.strerror}); name another file")
