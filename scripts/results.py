"""The outcomes and durations of one run of the checks: a file with one JSON object in each line.

The first line names the commit and the seed. A line with `test` is of one test, and a line with `exit_code` is of a stage.
"""

import contextlib
import json
from pathlib import Path
from typing import Any


class Results:
    def __init__(self, path: Path) -> None:
        self.path = path

    def add(self, **entry: object) -> None:
        """Several processes may add at once, because each line is one write."""
        with self.path.open("ab", buffering=0) as file:
            file.write(f"{json.dumps(entry)}\n".encode())

    def read(self) -> list[dict[str, Any]]:
        entries = []
        for line in self.path.read_bytes().splitlines() if self.path.exists() else ():
            with contextlib.suppress(ValueError):  # an interruption may have cut the line
                entries.append(json.loads(line))
        return entries

    def tests(self, stage: str) -> list[dict[str, Any]]:
        return [entry for entry in self.read() if "test" in entry and entry["stage"] == stage]

    def stages(self) -> dict[str, dict[str, Any]]:
        """The stages that have ended, by name."""
        return {entry["stage"]: entry for entry in self.read() if "exit_code" in entry}
