"""Figures of one side on their way to vLLM's stats: what was counted and what can be read off, as far as it is news.

vLLM asks in every step and passes on what it gets, through pickles and sockets. So a side answers once in a while, with
what has changed; and once more when it comes to rest, because nobody asks an engine that does not step.
"""

import math
import threading
from collections.abc import Callable, Mapping

from kvledger.observe.metrics import INFO, METRICS, SEPARATOR, STATE, Metric, Type
from kvledger.runtime.clock import real_time

INTERVAL_S = 1.0
"""Shortest time between two answers of a side that is busy; well below the interval in which Prometheus asks."""

UNKNOWN = math.nan
"""The value of a gauge that can no longer be read."""

Value = float | list[float]
Figures = dict[str, Value]
"""Values by series: a gauge's value, what to add to a counter, a histogram's observations."""


def type_of(series: str) -> Type:
    """The type of a series' metric."""
    return METRICS[series.partition(SEPARATOR)[0]].type


def has_ended(series: str, value: Value) -> bool:
    """Whether this value of a gauge ends its series. A series that says all with its labels ends with 0."""
    if isinstance(value, list):
        return False
    return math.isnan(value) or (not value and series.startswith((INFO.series(""), STATE.series(""))))


def merge(into: Figures, later: Mapping[str, Value]) -> None:
    """Add later figures to earlier ones."""
    for series, value in later.items():
        before = into.get(series)
        if before is None or type_of(series) is Type.GAUGE:
            into[series] = value
        else:
            into[series] = before + value  # type: ignore[operator]  # two numbers, or two lists


class Meter:
    """Collects while `on`, which follows vLLM's own stats; costs nothing else. Thread-safe."""

    def __init__(self, clock: Callable[[], float] = real_time) -> None:
        self.on = False
        self._clock = clock
        self._lock = threading.Lock()
        self._added: dict[str, float] = {}
        self._observed: dict[str, list[float]] = {}
        self._told: dict[str, float] = {}
        self._due = -math.inf
        self._busy = False

    def add(self, metric: Metric, amount: float, *labels: str) -> None:
        """Count."""
        if self.on:
            series = metric.series(*labels)
            with self._lock:
                self._added[series] = self._added.get(series, 0.0) + amount

    def observe(self, metric: Metric, value: float, *labels: str) -> None:
        """One observation for a histogram."""
        if self.on:
            with self._lock:
                self._observed.setdefault(metric.series(*labels), []).append(value)

    def note_work(self) -> None:
        """The side was busy in this step, even if all its requests began and ended within the step."""
        self._busy = True

    def is_due(self, *, busy: bool) -> bool:
        """Whether `take` has to be called now; asked in every step. `busy`: there will be another one."""
        if not self.on:
            return False
        rests, self._busy = self._busy and not busy, busy
        now = self._clock()
        if now < self._due and not rests:
            return False
        self._due = now + INTERVAL_S
        return True

    def take(self, readings: Mapping[str, float]) -> Figures:
        """What was noted since the last time, and what has changed of `readings`: gauges, and counters since the start."""
        with self._lock:
            figures: Figures = {**self._added, **self._observed}
            self._added, self._observed = {}, {}
        for series, value in readings.items():
            before = self._told.get(series)
            if value != before:
                figures[series] = value if type_of(series) is Type.GAUGE else value - (before or 0.0)
                self._told[series] = value
        return figures
