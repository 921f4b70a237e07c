"""The figures of kvledger with one feature beside the figures of a baseline, taken in the same rounds."""

import statistics
from collections import defaultdict
from collections.abc import Iterator

from bench.report import figure

MEASURED, BASELINE = "measured", "baseline"


def in_turns(rounds: int) -> Iterator[tuple[int, str]]:
    """The round and the side. Each side goes first in every other round."""
    for number in range(rounds):
        for side in (MEASURED, BASELINE) if number % 2 == 0 else (BASELINE, MEASURED):
            yield number, side


class Comparison:
    """One table. `measured` and `baseline` are the headings of its columns."""

    def __init__(self, title: str, measured: str, baseline: str) -> None:
        self.title = title
        self._headings = (title, measured, baseline, "ratio (lowest–highest)")
        self.rows: dict[str, dict[str, list[float]]] = defaultdict(lambda: {MEASURED: [], BASELINE: []})

    def add(self, row: str, side: str, value: float) -> None:
        """The figure of the next round."""
        self.rows[row][side].append(value)

    def table(self) -> str:
        """Markdown: the medians, their ratio, and the ratios of single rounds."""
        lines = [f"| {' | '.join(self._headings)} |", "| --- | ---: | ---: | ---: |"]
        for row, sides in self.rows.items():
            medians = [figure(statistics.median(values) if values else None) for values in sides.values()]
            lines.append(f"| {row} | {' | '.join(medians)} | {_ratio(sides[MEASURED], sides[BASELINE])} |")
        return "\n".join(lines)


def _ratio(measured: list[float], baseline: list[float]) -> str:
    if not baseline or not all(baseline):
        return "–"
    of_rounds = [own / other for own, other in zip(measured, baseline, strict=True)]
    of_medians = statistics.median(measured) / statistics.median(baseline)
    return f"{of_medians:.2f} ({min(of_rounds):.2f}–{max(of_rounds):.2f})"
