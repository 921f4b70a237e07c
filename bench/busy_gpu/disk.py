"""The simulated disk. It delays and counts the reads of `DiskTier`, whichever thread makes them."""

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any
from unittest import mock

from bench.gpu import Timetable, sleep_until
from kvledger.tiers.disk.tier import DiskTier


class Disk:
    """Reads wait for each other. Writes take no simulated time."""

    def __init__(self, stack: ExitStack, bytes_per_s: float) -> None:
        self.reads: list[str] = []
        """The key of each file that was read."""
        self._bytes_per_s = bytes_per_s
        self._timetable = Timetable()
        stack.enter_context(mock.patch.object(DiskTier, "read_each", self._delayed(DiskTier.read_each)))

    def _delayed(self, read: Any) -> Any:
        def delayed(tier: DiskTier, keys: Sequence[str], rows: Any) -> Any:
            answers = read(tier, keys, rows)
            sizes = {key: size for key, size in zip(keys, answers, strict=False) if isinstance(size, int)}
            if sizes:
                self.reads.extend(sizes)
                sleep_until(self._timetable.launch(sum(sizes.values()) / self._bytes_per_s))
            return answers

        return delayed
