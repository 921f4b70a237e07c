"""What the calculation keeps of a trace in memory. The ids stay in the trace's file."""

import functools
import sys
from array import array
from collections.abc import Callable

from kvledger.analysis.sizing.overlaps import PROGRESS_EVERY, find_overlaps
from kvledger.analysis.sizing.trace import Progress, Request
from kvledger.analysis.sizing.write_back import find_paths


class Traffic:
    """`request_at` takes a request's number in the order of time. The lists and arrays have an entry for each request."""

    def __init__(self, count: int, request_at: Callable[[int], Request], progress: Progress = lambda *_: None) -> None:
        self.count = count
        self.request_at = request_at
        self.at_s = array("d")
        self.tokens = array("q")
        self.engines: list[str] = []
        self.sessions: list[str] = []
        for number in range(count):
            if number % PROGRESS_EVERY == 0:
                progress("listing requests", number / count)
            request = request_at(number)
            self.at_s.append(request.at_ms / 1000)
            self.tokens.append(request.tokens)
            self.engines.append(sys.intern(request.engine))
            self.sessions.append(sys.intern(request.session))
        self.overlaps = find_overlaps(count, request_at, lambda done: progress("comparing prompts", done / count))

    @functools.cached_property
    def paths(self) -> "array[int]":
        return find_paths(self.overlaps)
