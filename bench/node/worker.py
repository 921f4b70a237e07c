"""The process that measures: `python -m bench.node.worker ORDER`. It imports vLLM once, and forks for each case."""

import gc
import importlib
import json
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import torch

from bench.connectors import CONNECTORS
from bench.node.cases import Case, Figure, cases
from harness.progress import FD_VARIABLE

Measure = Callable[[ExitStack, Case], Iterator[Figure]]


def tell(**event: object) -> None:
    os.write(int(os.environ[FD_VARIABLE]), json.dumps(event).encode() + b"\n")


def run_forked(measure: Measure, case: Case) -> int:
    """Returns the exit code. A case has its own process, because the in-tree connector's threads never end."""
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    try:
        with ExitStack() as stack:
            for name, unit, total, among in measure(stack, case):
                if total is not None:
                    tell(title=case.title, name=name, unit=unit, side=case.side, value=total / among)
    except BaseException:  # noqa: BLE001 - the child must never return into its parent's loop
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def main() -> int:
    order = json.loads(sys.argv[1])
    os.environ.pop("LD_PRELOAD", None)  # the stores' processes shall run as they always do
    torch.set_num_threads(1)
    for module, _ in CONNECTORS.values():
        importlib.import_module(module)
    for part in order["parts"]:
        measure = importlib.import_module(f"bench.node.{part}").measure
        gc.freeze()
        for case in cases(part, order["rounds"], quick=order["quick"]):
            tell(begins=f"{part}: {case.title}, {case.side}")
            if code := run_forked(measure, case):
                return code
    return 0


if __name__ == "__main__":
    sys.exit(main())
