"""What `SchedulerSide` asks each of its parts, so that it can skip the search for work in most decode steps."""

from typing import Protocol


class Part(Protocol):
    """One of the objects that `SchedulerSide` is made of.

    If no job is open and no part has work, the following steps are *quiet*: they skip `SchedulerSide._find_work`. That
    lasts until vLLM brings, admits, preempts or ends a request, a step has another number of tokens, the epoch changes,
    or a part calls `SchedulerSide._wake`.
    """

    @property
    def has_work(self) -> bool:
        """Whether this part needs `_find_work` in the next step, even if vLLM brings no news."""
