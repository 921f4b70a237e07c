"""Runs each part in its own process with a time limit, because a CUDA error or a hung call spoils a whole process."""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

from scripts.gpu_check.figures import emit
from scripts.gpu_check.unpack import CUDA, PLAIN, environment, unpack

PARTS = {
    "device": PLAIN,
    "decode": PLAIN,
    "fence": PLAIN,
    "copies": PLAIN,
    "tests": CUDA,
    "fence-direct": CUDA,
    "decode-direct": CUDA,
    "decode-cuda-build": CUDA,
    "launches": PLAIN,
    "driver-copies": PLAIN,
}
"""The most important parts first, each with the build of Mooncake that it takes from a pack on a GPU."""
SECONDS = 420.0
SHARES = 3
"""A part may take as long as this many of the parts after it. So a part that hangs leaves time for the rest."""
NO_DEVICE = 77
"""Exit code of a part that finds no GPU."""


class Report:
    """Prints the parts' figures as they come, and counts them by status."""

    def __init__(self, device: str) -> None:
        self.device = device
        self.counts: Counter[str] = Counter()

    def run(self, part: str, command: Sequence[str], variables: Mapping[str, str], limit_s: float) -> int | None:
        """Returns the part's exit code, or None if the time was over."""
        deadline, code, rest = time.monotonic() + limit_s, None, ""
        # A file and not a pipe: a child of the part could keep a pipe open for ever.
        with tempfile.NamedTemporaryFile() as file, open(file.name, encoding="utf-8", errors="replace") as output:
            process = subprocess.Popen(command, env=variables, stdout=file, start_new_session=True)
            try:
                while code is None and time.monotonic() < deadline:
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        code = process.wait(0.2)
                    *lines, rest = (rest + output.read()).split("\n")
                    for line in lines:
                        self._pass_on(part, line)
            finally:
                with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                    os.killpg(process.pid, signal.SIGKILL)
                    process.wait(2)
        if code != 0:
            self.counts["failed"] += 1
            emit("part", "failed", part=part, exit_code=code, timed_out=code is None, limit_s=limit_s)
        return code

    def _pass_on(self, part: str, line: str) -> None:
        try:
            fields = json.loads(line)
            self.counts[fields["status"]] += 1
        except (ValueError, KeyError, TypeError):
            print(line, file=sys.stderr)
        else:
            print(json.dumps({**fields, "part": part, "device": self.device}), flush=True)


def parse() -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(prog="gpu-check.sh", allow_abbrev=False)
    parser.add_argument("--wheels", type=Path)
    parser.add_argument("--cpu", action="store_true")
    parser.add_argument("--only", type=lambda text: text.split(","), default=list(PARTS))
    parser.add_argument("--seconds", type=float, default=SECONDS)
    options, for_pytest = parser.parse_known_args()
    if unknown := [part for part in options.only if part not in PARTS]:
        parser.error(f"--only {','.join(unknown)}: choose from {','.join(PARTS)}")
    if not options.seconds > 0:
        parser.error(f"--seconds {options.seconds:g}: use a positive number")
    return options, for_pytest


def main() -> int:
    started = time.monotonic()
    options, for_pytest = parse()
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # so that the running part is ended
    report = Report("cpu" if options.cpu else "cuda")
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as work:
        if options.wheels:
            unpack(options.wheels, Path(work))
        for done, part in enumerate(options.only, 1):
            left_s = started + options.seconds - time.monotonic()
            limit_s = left_s * SHARES / (SHARES + len(options.only) - done)
            command = [sys.executable, "-m", "scripts.gpu_check.part", part, report.device, *for_pytest]
            variables = environment(Path(work), PLAIN if options.cpu else PARTS[part])
            if options.cpu:
                variables["CUDA_VISIBLE_DEVICES"] = ""
            if report.run(part, command, variables, limit_s) == NO_DEVICE:
                sys.exit("no CUDA device is visible to torch; add --cpu to run without a GPU")
    failed = bool(report.counts["failed"])
    seconds = time.monotonic() - started
    emit("summary", "failed" if failed else "ok", device=report.device, figures=report.counts, seconds=seconds)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
