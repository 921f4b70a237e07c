"""The folder that `--results` names. A run that ends without a failure replaces the earlier results of its benchmarks."""

import shutil
from pathlib import Path

from bench import report
from bench.harness import Findings
from bench.sections import section_of

UNFINISHED = "unfinished"
PUBLISHED = Path(__file__).resolve().parent / "results"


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
        if self._during_run != self._folder:
            found = _beside(report.read_json(self._folder / "result.json"), found)
        _write(self._folder, found)
        shutil.rmtree(self._folder / UNFINISHED, ignore_errors=True)
        return self._folder


def _beside(earlier: Findings, found: Findings) -> Findings:
    """Benchmarks that have not run keep their figures. `later_runs` then has the date and versions of those that have."""
    names = found.notes.get("benchmarks", [])
    if set(earlier.notes.get("benchmarks", [])) <= set(names):
        return found
    kept = [measure for measure in earlier.measures if section_of(measure.name).benchmark not in names]
    curves = {curve.name: curve for curve in (*earlier.curves, *found.curves)}
    notes = earlier.notes | {
        "benchmarks": list(dict.fromkeys([*earlier.notes["benchmarks"], *names])),
        "later_runs": earlier.notes.get("later_runs", {}) | dict.fromkeys(names, found.notes),
    }
    return Findings([*kept, *found.measures], list(curves.values()), notes, earlier.tables)


def _write(folder: Path, found: Findings) -> None:
    """result.json, result.md and an SVG for each curve that is more than one flat line.

    The published results keep only the plots that a page shows, so no new plot is added to them.
    """
    from bench import plots

    folder.mkdir(parents=True, exist_ok=True)
    report.write_json(folder / "result.json", found)
    (folder / "result.md").write_text(report.page(found) + "\n")
    may_add_plots = not folder.resolve().is_relative_to(PUBLISHED)
    for curve in found.curves:
        path = folder / f"{curve.name}.svg"
        is_flat = len({value for values in curve.series.values() for value in values}) <= 1
        if not is_flat and (may_add_plots or path.exists()):
            plots.write(curve, path)
