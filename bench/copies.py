"""A stopwatch on the code that compares ranks which are copies."""

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any
from unittest import mock

from kvledger.scheduler.replication_check import ReplicationCheck
from kvledger.scheduler.side import SchedulerSide
from kvledger.worker.side import RankSide

CHECK = (
    (SchedulerSide, "_choose_samples"),
    (SchedulerSide, "compare_copies"),
    (ReplicationCheck, "sort"),
    (RankSide, "_answer_samples"),
)
"""All methods that a step calls for the comparison."""


@dataclass(slots=True)
class Stopwatch:
    seconds: float = 0.0

    def around(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*arguments: Any, **named: Any) -> Any:
            begin = time.perf_counter()
            try:
                return method(*arguments, **named)
            finally:
                self.seconds += time.perf_counter() - begin

        return timed


@contextlib.contextmanager
def timing_the_check() -> Iterator[Stopwatch]:
    """Adds up the time that the scheduler and all ranks spend on the comparison."""
    stopwatch = Stopwatch()
    with contextlib.ExitStack() as patches:
        for owner, name in CHECK:
            patches.enter_context(mock.patch.object(owner, name, stopwatch.around(getattr(owner, name))))
        yield stopwatch
