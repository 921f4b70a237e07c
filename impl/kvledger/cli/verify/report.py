"""What the check has found, as text for people, as JSON for programs, and as an exit code.

`Report.as_json` has the fields of `--json`. Each entry of its `prompts` is a `Result` of `verdict.py`, in which times
are the seconds to the first token. `faults` counts the errors that the engine has survived.
"""

import contextlib
import dataclasses
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rich.table import Table

from kvledger.cli.common import wide_console as console
from kvledger.cli.verify.prompts import Shape
from kvledger.cli.verify.verdict import DISK, Result, Trial, Verdict, judge, noise, overall, tolerance

EXIT_CODES = {Verdict.PASS: 0, Verdict.FAIL: 1, Verdict.NOT_CHECKED: 3}
"""As in every command, 1 means that something is wrong, and 2 that the command line is."""
_COLOURS = {Verdict.PASS: "green", Verdict.FAIL: "red", Verdict.NOT_CHECKED: "yellow"}
_MOST_WRONG_LINES = 8


def say(text: str) -> None:
    """Show progress. It goes to stderr, so that stdout has only the report."""
    with contextlib.suppress(OSError):  # the clean-up must go on after the terminal has closed
        sys.stderr.write(f"{text}\n")


@dataclass(slots=True)
class Report:
    """The check fills this in as far as it gets."""

    store: str | None = None
    shape: Shape | None = None
    tiers: list[str] = field(default_factory=list)
    trials: list[Trial] = field(default_factory=list)
    faults: dict[str, int] = field(default_factory=dict)
    stopped_by: str | None = None
    """The log line with which the engine's own check has stopped all saves and loads."""
    obstacle: str | None = None
    """Why the check has ended early."""
    signal: int | None = None
    warnings: list[str] = field(default_factory=list)
    log: Path | None = None

    def results(self) -> list[Result]:
        allowed = tolerance(self.trials)
        return [judge(trial, allowed) for trial in self.trials]

    def verdict(self) -> tuple[Verdict, str]:
        """Wrong hits count even if the check has ended early."""
        if self.stopped_by is not None:
            return Verdict.FAIL, f"kvledger's run-time check has stopped all saves and loads: {self.stopped_by}"
        verdict, reason = overall(self.results())
        if verdict is Verdict.FAIL:
            return verdict, f"{reason}. Do not serve this model with kvledger and these arguments"
        return (verdict, reason) if self.obstacle is None else (Verdict.NOT_CHECKED, self.obstacle)

    def exit_code(self) -> int:
        return 128 + self.signal if self.signal else EXIT_CODES[self.verdict()[0]]

    def as_json(self) -> dict[str, Any]:
        verdict, reason = self.verdict()
        return {
            "verdict": verdict.value,
            "reason": reason,
            "store": self.store,
            "engine": self.shape and dataclasses.asdict(self.shape),
            "tiers": self.tiers,
            "noise": noise(self.trials) if self.trials else None,
            "tolerance": tolerance(self.trials) if self.trials else None,
            "prompts": [dataclasses.asdict(one) | {"verdict": one.verdict.value} for one in self.results()],
            "faults": self.faults,
            "warnings": self.warnings,
            "log": self.log and str(self.log),
        }

    def show(self) -> None:
        if results := self.results():
            console.print(_table(results, has_disk=DISK in self.tiers))
            for result in results:
                for line in _wrong_lines(result):
                    console.print(line)
            console.print(
                f"Log probabilities of vLLM's own hits differ by up to {noise(self.trials):.3g}, "
                f"and those of the store's hits may differ by {tolerance(self.trials):.3g}."
            )
        if timed := [result for result in results if result.verdict is Verdict.PASS and result.computed_s]:
            longest = max(timed, key=lambda result: result.prompt_tokens)
            console.print(
                f"The first token after {longest.prompt_tokens} tokens takes {_ms(longest.computed_s)} without a hit, "
                f"and {_ms(longest.store_hit_s)} with a hit from the store."
            )
        for kind, count in self.faults.items():
            console.print(f"The engine has counted a fault: {kind} ({count})")
        for warning in self.warnings:
            console.print(f"Warning: {warning}")
        if self.log is not None:
            console.print(f"The engine's log is {self.log}")
        verdict, reason = self.verdict()
        console.print(f"{verdict.value.upper()}: {reason}", style=_COLOURS[verdict])


def _table(results: list[Result], *, has_disk: bool) -> Table:
    table = Table("prompt", box=None, pad_edge=False)
    times = ["first token:\ncomputed", "own\nhit", "store\nhit", *(["disk\nhit"] if has_disk else [])]
    for title in ("tokens", "hit", *times, "blocks\ncompared", "wrong", "difference"):
        table.add_column(title, justify="right")
    table.add_column("verdict")
    several_engines = any(result.engine for result in results)
    for result in results:
        seconds = [result.computed_s, result.own_hit_s, result.store_hit_s, result.disk_hit_s]
        wrong = {(one.rank, one.layer, block) for one in result.wrong_blocks for block in one.blocks}
        table.add_row(
            f"{result.name}, engine {result.engine}" if several_engines else result.name,
            str(result.prompt_tokens),
            str(result.hit_tokens),
            *map(_ms, seconds[: len(times)]),
            str(result.compared_blocks),
            str(len(wrong)),
            "-" if result.difference is None else f"{result.difference:.3g}",
            result.verdict.value,
        )
    return table


def _wrong_lines(result: Result) -> list[str]:
    lines = [f"Wrong bytes in {result.name!r}: {one.describe()}" for one in result.wrong_blocks[:_MOST_WRONG_LINES]]
    if left_out := len(result.wrong_blocks) - len(lines):
        lines.append(f"Wrong bytes in {result.name!r}: {left_out} more places, which --json lists")
    return lines


def _ms(seconds: float | None) -> str:
    return "-" if seconds is None else f"{1000 * seconds:,.0f} ms"
