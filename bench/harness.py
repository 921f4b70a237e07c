"""How two connectors are compared: their repetitions alternate, medians are compared, the ratio comes with its spread."""

import itertools
import statistics
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Literal

IN_TREE, KVLEDGER, RAW, EMPTY = "in_tree", "kvledger", "raw", "empty"
"""`RAW` has no connector, and `EMPTY` has a connector that does nothing."""
OFFLOADING = "offloading"
SIDES = (IN_TREE, KVLEDGER)
COMPUTED_SHARE = "prompt tokens computed, %"
"""What the curves of a replay measure."""


@dataclass(frozen=True, slots=True)
class Row:
    """What is measured: one line of the result.

    `better` says whether a lower figure (a cost) or a higher one (goodput, hits) is better.
    """

    name: str
    unit: str
    better: Literal["lower", "higher"] = "lower"


@dataclass(frozen=True, slots=True, kw_only=True)
class Measure(Row):
    """One line of the result file. A figure is None where there is none: no such limit, or a connector that cannot do it."""

    in_tree: float | None
    kvledger: float | None
    ratio: float | None
    """How many times better kvledger is, whichever way is better: above 1 kvledger wins."""
    spread: tuple[float, float] | None
    """The lowest and the highest ratio of one repetition. `ratio` lies between them."""
    raw: float | None
    """What the machine does without a connector."""
    repetitions: int


@dataclass(frozen=True, slots=True)
class Curve:
    """Points for a plot: one y per x for each name."""

    name: str
    x_name: str
    y_name: str
    x: list[float] = field(default_factory=list)
    series: dict[str, list[float]] = field(default_factory=dict)
    log_x: bool = False
    log_y: bool = False

    def add(self, x: float, values: Mapping[str, float]) -> None:
        """The next point of each series."""
        self.x.append(float(x))
        for name, value in values.items():
            self.series.setdefault(name, []).append(value)


@dataclass(frozen=True, slots=True)
class Findings:
    """What one benchmark found."""

    measures: list[Measure] = field(default_factory=list)
    curves: list[Curve] = field(default_factory=list)
    notes: dict[str, Any] = field(default_factory=dict)
    """Configuration, and what else a reader should see."""
    tables: list[str] = field(default_factory=list)
    """Markdown for figures that are no `Measure`. These figures stand in `notes` or `curves`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """How thoroughly to measure."""

    quick: bool
    say: Callable[[str], None]
    rounds: int | None = None
    only: tuple[str, ...] = ()
    """The systems or parts to measure; all, if none is named."""
    files: int | None = None
    """How many files lie in the folder beside which a connector starts."""
    models: tuple[str, ...] = ()
    """The models of a replay; all, if none is named."""
    sizes: tuple[int, ...] = ()
    """The stores of a replay in GiB; by default each model has its own sizes."""
    largest: bool = False
    """Whether a replay takes only the last of a model's own sizes."""
    engines: int = 2
    routing: str = "random"
    warm_up: float = 0.0
    """The share of a replay's requests whose hits do not count."""
    against: str | None = None
    """A commit whose kvledger runs, too."""
    sides: tuple[str, ...] = ()
    """The sides to measure; all, if none is named."""
    seeds: tuple[int, ...] = ()

    def repetitions(self, thorough: int, quick: int = 2) -> int:
        """How often to repeat."""
        return self.rounds or (quick if self.quick else thorough)


class Samples:
    """The figures of one row, one per side and repetition."""

    def __init__(self, row: Row) -> None:
        self.row = row
        self._values: dict[str, list[float]] = {IN_TREE: [], KVLEDGER: [], RAW: []}

    def add(self, side: str, value: float) -> None:
        """The next repetition's figure of one side, or of the raw limit."""
        self._values[side].append(value)

    def medians(self) -> dict[str, float]:
        """The median of each side that has a figure."""
        return {side: statistics.median(values) for side, values in self._values.items() if values}

    def measure(self) -> Measure:
        """The line of the result."""
        in_tree, kvledger, raw = map(self.medians().get, (IN_TREE, KVLEDGER, RAW))
        return Measure(
            **asdict(self.row),
            in_tree=in_tree,
            kvledger=kvledger,
            ratio=self._ratio(in_tree, kvledger),
            spread=self._spread(),
            raw=raw,
            repetitions=max(len(values) for values in self._values.values()),
        )

    def _spread(self) -> tuple[float, float] | None:
        """None if a repetition has no ratio, or a figure is negative: the other ratios would not enclose that of the medians."""
        in_tree, kvledger = self._values[IN_TREE], self._values[KVLEDGER]
        if len(in_tree) == len(kvledger):
            pairs = list(zip(in_tree, kvledger, strict=True))
        else:  # the sides did not alternate, so each figure meets each figure of the other side
            pairs = list(itertools.product(in_tree, kvledger))
        ratios = [ratio for ratio in itertools.starmap(self._ratio, pairs) if ratio is not None]
        if not pairs or len(ratios) < len(pairs) or min(in_tree + kvledger) < 0:
            return None
        return min(ratios), max(ratios)

    def _ratio(self, in_tree: float | None, kvledger: float | None) -> float | None:
        return _quotient(in_tree, kvledger) if self.row.better == "lower" else _quotient(kvledger, in_tree)


def alternating(repetitions: int) -> Iterator[tuple[str, str]]:
    """The order of the two sides in each repetition: each goes first in every other one."""
    for number in range(repetitions):
        yield (IN_TREE, KVLEDGER) if number % 2 == 0 else (KVLEDGER, IN_TREE)


def _quotient(a: float | None, b: float | None) -> float | None:
    return a / b if a is not None and b else None
