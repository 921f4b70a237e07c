"""What `./dev demo`, `./dev chaos` and `./dev trace run` have in common: options, messages and exit codes."""

import argparse
import os
import signal
import sys
import tempfile
from collections.abc import Callable, Sequence
from enum import IntEnum
from pathlib import Path

from harness.children import ChildError
from harness.model import ModelError
from harness.progress import when_unread


class Exit(IntEnum):
    """Exit codes. Wrong usage is 2."""

    OK = 0
    WRONG_RESULT = 1  # it ran, and something that must hold does not
    BROKEN = 3  # it could not run to its end
    INTERRUPTED = 130


def say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def aligned(rows: Sequence[Sequence[str]], indent: str = "") -> str:
    """Text in which the columns of all rows begin at the same places."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(indent + "  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)


def add_engine_options(parser: argparse.ArgumentParser, ranks: int) -> None:
    add = parser.add_argument
    add("--tp", type=int, default=ranks, metavar="N", help=f"tensor parallel ranks, each a process (default {ranks})")
    add("--model", type=Path, metavar="DIR", help="a Hugging Face model folder (default: SmolLM2-135M-Instruct)")
    add("--transfer-mode", choices=("direct", "staged"), help="how bytes move (default: the connector's choice)")
    add("--reference", type=Path, metavar="DIR", help="keep the reference run there, or use the one that is there")
    add("--keep", type=Path, metavar="DIR", help="work in this empty folder and keep it: logs, orders, results")


def run_command(verb: str, keep: Path | None, work: Callable[[Path], bool]) -> Exit:
    """Call `work` with the folder `keep`, or with a temporary folder. `work` returns whether all holds."""
    from kvledger.errors import KvledgerError  # not before: --help needs no environment

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that children and store are ended then, too
    when_unread(sys.stderr.fileno(), lambda: os.kill(os.getpid(), signal.SIGTERM))  # whoever started this was killed
    try:
        with tempfile.TemporaryDirectory(prefix="kvledger-demo-", ignore_cleanup_errors=True) as temporary:
            folder = Path(keep or temporary).resolve()
            folder.mkdir(parents=True, exist_ok=True)
            return Exit.OK if work(folder) else Exit.WRONG_RESULT
    except KeyboardInterrupt:
        say("\ninterrupted: all processes have been ended")
        return Exit.INTERRUPTED
    except ChildError as problem:
        hint = f"{keep} has the whole log" if keep else "--keep DIR keeps all logs"
        say(f"{problem.tail}\n\nerror: {problem}\n  cause: the lines above are the end of its log\n\nhint: {hint}")
    except (ModelError, KvledgerError, RuntimeError, TimeoutError, ValueError) as problem:
        say(f"\nerror: ./dev {verb} cannot run\n  cause: {problem}\n\nhint: ./dev {verb} --help")
    return Exit.BROKEN
