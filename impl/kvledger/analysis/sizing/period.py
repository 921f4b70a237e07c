"""The time over which a trace's sums become rates."""

import statistics
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

IDLE_FROM_S = 600
IDLE_FROM_USUAL_PAUSES = 20
"""An idle gap exceeds both limits. So the pauses of thin but steady traffic are no gaps."""
MINUTE_S = 60
MINUTE_STEP_S = 5


@dataclass(frozen=True, slots=True)
class Gap:
    after_requests: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Rate:
    """For one second. None if the period has no duration."""

    mean: float | None
    peak: float | None
    """In the busiest minute."""


class Period:
    """From the request `first` to the last request, without the idle gaps. Without times, a period has no rates."""

    def __init__(self, at_s: Sequence[float], first: int) -> None:
        self.first = first
        pauses = [later - earlier for earlier, later in pairwise(at_s[first:])]
        usual = statistics.median_low([pause for pause in pauses if pause] or [0])
        longest = max(IDLE_FROM_S, IDLE_FROM_USUAL_PAUSES * usual)
        self.gaps = [Gap(number, pause) for number, pause in enumerate(pauses, first + 1) if pause > longest]
        self.seconds = sum(pause for pause in pauses if pause <= longest)
        self._minutes: list[tuple[int, int]] = []
        begin = first
        while begin < len(at_s):
            self._minutes.append((begin, bisect_left(at_s, at_s[begin] + MINUTE_S, begin)))
            begin = bisect_left(at_s, at_s[begin] + MINUTE_STEP_S, begin + 1)

    def total(self, sums: Sequence[float]) -> float:
        """`sums` has the sum before each request, and behind the last request."""
        return sums[-1] - sums[self.first]

    def per_second(self, amount: float) -> float | None:
        return amount / self.seconds if self.seconds else None

    def rate(self, sums: Sequence[float]) -> Rate:
        mean = self.per_second(self.total(sums))
        if mean is None:
            return Rate(None, None)
        most = max(sums[end] - sums[begin] for begin, end in self._minutes)
        return Rate(mean, max(mean, most / MINUTE_S))  # the period may be shorter than a minute
