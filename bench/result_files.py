"""The folder that `--results` names. Only a run that has ended without a failure replaces earlier results."""

import shutil
from pathlib import Path

from bench import report
from bench.harness import Findings

UNFINISHED = "unfinished"


class Results:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        has_earlier_results = (folder / "result.json").exists()
        self._during_run = folder / UNFINISHED if has_earlier_results else folder

    def keep(self, found: Findings) -> None:
        """Write what the run has found so far."""
        _write(self._during_run, found)

    def finish(self, found: Findings) -> Path:
        """Returns the folder that has the figures of this run."""
        if found.notes["failed"]:
            return self._during_run
        _write(self._folder, found)
        shutil.rmtree(self._folder / UNFINISHED, ignore_errors=True)
        return self._folder


def _write(folder: Path, found: Findings) -> None:
    """result.json, result.md and an SVG for each curve that is more than one flat line."""
    from bench import plots

    folder.mkdir(parents=True, exist_ok=True)
    report.write_json(folder / "result.json", found)
    (folder / "result.md").write_text(report.page(found) + "\n")
    for curve in found.curves:
        if len({value for values in curve.series.values() for value in values}) > 1:
            plots.write(curve, folder / f"{curve.name}.svg")
