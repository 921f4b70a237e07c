"""A table with a column for each side. A cell has the typical figure, and the figure of the worst round."""

from collections.abc import Callable, Sequence
from statistics import median
from typing import Any

from bench.harness import Findings
from bench.report import NO_FIGURE

Pick = Callable[[Sequence[float]], float]


class Summary:
    def __init__(self, title: str, typical: Pick = median) -> None:
        self._title = title
        self._typical = typical
        self._rows: dict[str, dict[str, dict[str, Any]]] = {}

    def add(self, row: str, side: str, rounds: Sequence[float], worst: Pick = max) -> None:
        self._add(row, side, self._typical(rounds), rounds, worst)

    def add_ratio(self, row: str, side: str, rounds: Sequence[float], base: Sequence[float], worst: Pick = max) -> None:
        """The typical ratio is that of the typical figures. The worst ratio is that of one round."""
        ratios = [own / other for own, other in zip(rounds, base, strict=True)]
        self._add(row, side, self._typical(rounds) / self._typical(base), ratios, worst)

    def _add(self, row: str, side: str, typical: float, rounds: Sequence[float], worst: Pick) -> None:
        self._rows.setdefault(row, {})[side] = {"typical": typical, "worst": worst(rounds), "rounds": list(rounds)}

    def findings(self) -> Findings:
        sides = dict.fromkeys(side for cells in self._rows.values() for side in cells)
        lines = [f"| {self._title}: typical (worst) | {' | '.join(sides)} |", "| --- |" + " ---: |" * len(sides)]
        for row, cells in self._rows.items():
            texts = [_text(cells[side]) if side in cells else NO_FIGURE for side in sides]
            lines.append(f"| {row} | {' | '.join(texts)} |")
        return Findings(notes={"rows": self._rows}, tables=["\n".join(lines)])


def _text(cell: dict[str, Any]) -> str:
    decimals = 0 if cell["typical"] >= 20 else 2
    return f"{cell['typical']:,.{decimals}f} ({cell['worst']:,.{decimals}f})"
