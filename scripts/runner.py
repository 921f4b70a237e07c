"""Runs stages, gives failed tests their second run, and prints the summary."""

import os
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from typing import Any

from kvledger.mooncake.host.memory import memory_available, readable
from scripts.results import Results
from scripts.selection import ROOT

STAGE_LIMIT_S = 6 * 3600
PROGRESS_EVERY_S = 30.0
MEMORY_EVERY_S = 1.0
MOST_SECOND_RUNS = 10
"""More failures in one stage are no chance."""
TESTS_FAILED = 1
"""An exit code of pytest."""
INTERRUPTED = (-signal.SIGINT, -signal.SIGTERM, -signal.SIGHUP, -signal.SIGKILL)


@dataclass(frozen=True)
class Stage:
    """If `command` runs pytest, `tests` has the arguments that choose the tests."""

    name: str
    command: tuple[str, ...]
    tests: tuple[str, ...] = ()

    def second_run(self, test: str) -> "Stage":
        return Stage(f"second run of {test} ({self.name})", self.command, ("--deep", test))


Lanes = Sequence[Sequence[Stage]]
"""The lanes run side by side, and the stages of one lane in their order."""


def minutes(seconds: float) -> str:
    return "{}:{:02}".format(*divmod(round(seconds), 60))


class Runner:
    """Leaves out the stages and tests that `results` already has."""

    def __init__(self, results: Results, set_up_s: float = 0.0) -> None:
        self._results = results
        self._set_up_s = set_up_s
        self._began = time.monotonic() - set_up_s
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._interrupted = threading.Event()
        self._least_memory = memory_available(), "at the start"

    def run(self, lanes: Lanes) -> bool:
        """Run all stages, also after a failure. Returns whether all have passed."""
        stages = [stage for lane in lanes for stage in lane]
        self._side_by_side(lanes)
        second_runs = [stage.second_run(test) for stage in stages for test in self._may_run_again(stage)]
        self._side_by_side([second_runs])
        return self._summarize(stages)

    def _side_by_side(self, lanes: Lanes) -> None:
        with ThreadPoolExecutor(len(lanes)) as pool:
            futures = [pool.submit(self._run_lane, lane) for lane in lanes]
            try:
                said = time.monotonic()
                while wait(futures, MEMORY_EVERY_S).not_done:
                    self._watch_memory()
                    if time.monotonic() - said >= PROGRESS_EVERY_S:
                        said = time.monotonic()
                        self._say(f"running: {self._progress()}")
            except KeyboardInterrupt:
                self._interrupted.set()
                for process in list(self._running.values()):
                    process.send_signal(signal.SIGINT)
                raise
        for future in futures:
            future.result()

    def _progress(self) -> str:
        counts = {name: len(self._results.tests(name)) for name in list(self._running)}
        return "; ".join(f"{name} ({count:,} tests so far)" if count else name for name, count in counts.items())

    def _watch_memory(self) -> None:
        """A store refuses to start if memory is short, so the summary says how short it got, and when."""
        if (available := memory_available()) < self._least_memory[0]:
            when = minutes(time.monotonic() - self._began)
            self._least_memory = available, f"at {when}, during: {'; '.join(list(self._running))}"

    def _run_lane(self, lane: Sequence[Stage]) -> None:
        for stage in lane:
            if stage.name not in self._results.stages() and not self._interrupted.is_set():
                self._run_stage(stage)

    def _run_stage(self, stage: Stage) -> None:
        command = ["timeout", "--foreground", str(STAGE_LIMIT_S), *stage.command, *stage.tests]
        if stage.tests:
            command += [f"--results={self._results.path}", f"--stage={stage.name}", "--continue-on-collection-errors"]
        self._say(f"begins: {stage.name}")
        began = time.monotonic()
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            process = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
            self._running[stage.name] = process
            _, status, used = os.wait4(process.pid, 0)
            process.returncode = os.waitstatus_to_exitcode(status)
            del self._running[stage.name]
            output.seek(0)
            self._say(f"has ended: {stage.name}\n{output.read()}")
        if process.returncode not in INTERRUPTED and not self._interrupted.is_set():
            times = {"seconds": round(time.monotonic() - began), "cpu_seconds": round(used.ru_utime + used.ru_stime)}
            self._results.add(stage=stage.name, exit_code=process.returncode, **times)

    def _say(self, text: str) -> None:
        print(f"== {minutes(time.monotonic() - self._began)} {text}\n", end="", flush=True)

    def _failures(self, stage: Stage) -> list[dict[str, Any]]:
        return [test for test in self._results.tests(stage.name) if test["outcome"] == "failed"]

    def _may_run_again(self, stage: Stage) -> list[str]:
        failures = self._failures(stage)
        return [test["test"] for test in failures if not test["is_final"] and len(failures) <= MOST_SECOND_RUNS]

    def _second_outcome(self, stage: Stage, test: str) -> str:
        if test not in self._may_run_again(stage):
            return "no second run"
        outcomes = [again["outcome"] for again in self._results.tests(stage.second_run(test).name)]
        return "second run passed" if outcomes == ["passed"] else "second run failed"

    def _summarize(self, stages: Sequence[Stage]) -> bool:
        ended = self._results.stages()
        rows = [("stage", "time", "CPU", ""), ("set-up", minutes(self._set_up_s), "", "passed")]
        lines = []
        for stage in stages:
            failures = self._failures(stage)
            outcomes = [self._second_outcome(stage, test["test"]) for test in failures]
            for test, outcome in zip(failures, outcomes, strict=True):
                is_flaky = outcome == "second run passed"
                lines.append(f"{'FLAKY' if is_flaky else 'FAILED'} {test['test']} ({stage.name}): failed, {outcome}")
                if outcome != "no second run":
                    print(f"\n-- the first failure of {test['test']}\n{test['output']}")
            end = ended.get(stage.name, {"exit_code": "killed", "seconds": 0, "cpu_seconds": 0})
            verdict = _verdict(end["exit_code"], outcomes)
            rows.append((stage.name, minutes(end["seconds"]), minutes(end["cpu_seconds"]), verdict))
        passed = all(verdict != "FAILED" for *_, verdict in rows)
        cpu_s = sum(end["cpu_seconds"] for end in ended.values())
        rows.append(("all", minutes(time.monotonic() - self._began), minutes(cpu_s), "passed" if passed else "FAILED"))
        print("", *lines, sep="\n")
        for name, wall, cpu, verdict in rows:
            print(f"{name:42} {wall:>7} {cpu:>7}  {verdict}")
        least, when = self._least_memory
        print(f"least available memory: {readable(least)}, {when}")
        print(f"outcomes and durations: {self._results.path}")
        return passed


def _verdict(exit_code: object, second_outcomes: list[str]) -> str:
    if exit_code in (0, TESTS_FAILED) and set(second_outcomes) == {"second run passed"}:
        return f"passed, {len(second_outcomes)} flaky"
    return "passed" if exit_code == 0 and not second_outcomes else "FAILED"
