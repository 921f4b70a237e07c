"""The fake clocks of the tests."""

import time


class FakeClock:
    """Stands in for `running_time` or `real_time`. It moves only when a test changes `now`."""

    def __init__(self, now: float = 0.0) -> None:
        self.now = now

    def __call__(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        """Stands in for `time.sleep`, and returns at once."""
        self.now += seconds


class WallClock:
    """Stands in for `time.time`, once it is installed. It runs on, and a test may set it forward or back."""

    def __init__(self, monkeypatch, now: float) -> None:
        self._real = time.time
        self.set(now)
        monkeypatch.setattr(time, "time", self)

    def __call__(self) -> float:
        return self._real() + self._offset

    def set(self, now: float) -> None:
        self._offset = now - self._real()
