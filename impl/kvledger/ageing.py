"""The order of eviction, for the memory, the disk tier and `kvledger plan`.

An object's *age* is the number of bytes that its tier has taken since the object's last use. So nothing ages while the engines
are idle. The oldest object goes first, and a superseded state ages faster than other objects.
"""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise

SUPERSEDED_FACTOR = 8
MOST_READINGS = 1024


def goes_first(superseded_age: float, oldest_age: float) -> bool:
    """Whether a superseded state goes before the oldest other object."""
    return SUPERSEDED_FACTOR * superseded_age >= oldest_age


def in_the_past(times: Sequence[int], now: int) -> list[int]:
    """Stored times of use, for an order of eviction. A time after `now` is from another clock, or from before a step back.

    Such times keep their order, and the latest counts as far behind `now` as it is ahead. So a small error changes little,
    and after a large step these files go before the files that were used since.
    """
    lead = max(times, default=now) - now
    return [at - 2 * lead if at > now else at for at in times]


class WriteHistory:
    """Readings of a tier's count of written bytes. They turn the time of a use into an age. Not thread-safe."""

    def __init__(self) -> None:
        self._readings: list[tuple[float, float]] = []

    def add(self, now: float, written: float) -> None:
        readings = self._readings
        if readings and (now < readings[-1][0] or written < readings[-1][1]):  # the clock or the count was reset
            readings.clear()
        readings.append((now, written))
        if len(readings) > MOST_READINGS:
            self._thin()

    def _thin(self) -> None:
        """A gap may be a 16th of its age, in bytes and in time. So all ages are about equally exact."""
        readings = self._readings
        now, total = readings[-1]
        kept = readings[:1]
        for reading, (next_at, next_written) in pairwise(readings[1:]):
            kept_at, kept_written = kept[-1]
            if 16 * (next_at - kept_at) > now - next_at or 16 * (next_written - kept_written) > total - next_written:
                kept.append(reading)
        self._readings = [*kept, readings[-1]][-MOST_READINGS:]

    @property
    def begins_at(self) -> float:
        return self._readings[0][0]

    def reach_back(self, objects: Sequence[tuple[float, float]], written: float) -> None:
        """Estimate when `written` bytes were written before the first reading, from a sample of the tier's objects.

        Each object is its last use and its size. A time from which the sample has no object counts as idle.
        """
        begins_at, count = self._readings[0]
        earlier = sorted((used_at, size) for used_at, size in objects if used_at < begins_at)
        sampled = sum(size for _, size in earlier)
        count -= written
        readings = []
        for used_at, size in earlier:
            readings.append((used_at, count))
            count += written * size / sampled
        self._readings[:0] = readings

    def age(self, used_at: float) -> float:
        """The bytes from that time up to the last reading."""
        readings = self._readings
        after = bisect_left(readings, used_at, key=lambda reading: reading[0])
        if after == len(readings):
            return 0.0
        end, written = readings[after]
        if after:
            begin, written_before = readings[after - 1]
            written -= (written - written_before) * (end - used_at) / (end - begin)
        return readings[-1][1] - written
