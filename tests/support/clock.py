"""The fake clock of the tests."""


class FakeClock:
    """Stands in for `running_time` or `real_time`. It moves only when a test changes `now`."""

    def __init__(self, now: float = 0.0) -> None:
        self.now = now

    def __call__(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        """Stands in for `time.sleep`, and returns at once."""
        self.now += seconds
