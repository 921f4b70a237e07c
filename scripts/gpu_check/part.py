"""One part of the check: `python -m scripts.gpu_check.part NAME cpu|cuda [pytest arguments]`."""

import contextlib
import faulthandler
import sys
from collections.abc import Callable
from typing import Any

import torch

from scripts.gpu_check import copies, decode, fence, machine, transfers
from scripts.gpu_check.figures import emit
from scripts.gpu_check.ranks import why_not
from scripts.gpu_check.run import NO_DEVICE

TESTS = ("tests/real/gpu", "tests/unit/worker/memory/test_layout.py", "tests/integration/test_rank_side.py")
OPTIONS = ("-q", "--timeout=120", "--continue-on-collection-errors")
NEEDS_VLLM = "tests/real/gpu/test_connector.py"


class Outcomes:
    """A pytest plugin that keeps the number of tests by outcome, and the names of the failed tests."""

    def __init__(self) -> None:
        self.fields: dict[str, Any] = {}

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        stats = terminalreporter.stats
        self.fields = {outcome: len(stats.get(outcome, ())) for outcome in ("passed", "skipped", "deselected")}
        self.fields["failed"] = [test.nodeid for outcome in ("failed", "error") for test in stats.get(outcome, ())]


def run_tests(device: torch.device, arguments: list[str]) -> None:
    import pytest  # the other parts work without pytest

    choice = ["-k", "not ((cuda or gpu) and direct)"] if why_not("direct", device) else []
    outcomes = Outcomes()
    with contextlib.redirect_stdout(sys.stderr):
        code = pytest.main([*OPTIONS, *TESTS, f"--ignore={NEEDS_VLLM}", *choice, *arguments], [outcomes])
    emit("tests", "failed" if code else "ok", **outcomes.fields)


def measure_copies(device: torch.device) -> None:
    transfers.measure(device)
    copies.measure(device)


def main(part: str, device_type: str, *for_pytest: str) -> None:
    faulthandler.enable()
    torch.set_num_threads(1)  # as in vLLM's workers
    torch.manual_seed(0)
    device = torch.device("cpu")
    if device_type == "cuda":
        if not torch.cuda.is_available():
            sys.exit(NO_DEVICE)
        # The last device: a thread that never chose a device then shows as used memory on device 0.
        device = torch.device("cuda", torch.cuda.device_count() - 1)
        torch.cuda.set_device(device)
        # Mooncake's copies wait for the default stream, which would hide a missing fence.
        torch.cuda.set_stream(torch.cuda.Stream(device))
    elif part == "decode-cuda-build":
        emit("decode", "needs a GPU")
        return
    parts: dict[str, Callable[[], None]] = {
        "device": lambda: machine.describe(device),
        "decode": lambda: decode.measure(device, "staged"),
        "fence": lambda: fence.check(device, "staged"),
        "copies": lambda: measure_copies(device),
        "tests": lambda: run_tests(device, list(for_pytest)),
        "fence-direct": lambda: fence.check(device, "direct"),
        "decode-direct": lambda: decode.measure(device, "direct"),
        "decode-cuda-build": lambda: decode.measure(device, "staged", orders=["BLHNC"]),
        "launches": lambda: copies.count_launches(device),
        "driver-copies": lambda: copies.measure_driver(device),
    }
    parts[part]()


if __name__ == "__main__":
    main(*sys.argv[1:])
