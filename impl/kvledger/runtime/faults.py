"""What went wrong, counted by kind and told in rate-limited log lines: a failing store is neither silent nor loud.

One object per user of the store (a rank, the lookups). Every kind has a counter that is never reset; its first
occurrence is logged at once, then at most one line per `interval_s` says how many there were since the last line.
"""

import logging
import math
import threading
from collections.abc import Callable

from kvledger.errors import ProtocolError
from kvledger.runtime.clock import real_time

logger = logging.getLogger(__name__)

INTERVAL_S = 30.0
ERROR_LENGTH = 300
"""Longest part of an exception's text in a line."""
NAN_FOUND = "NaN in KV"
"""Both sides count this fault, and an alert waits for it."""
NAN_ADVICE = (
    "a request's answer is probably wrong, and its KV is not saved. If this repeats, restart the engine, and check its GPU, "
    "dtype and quantization (docs/guides/monitoring.md#kvledgernan)"
)


class Faults:
    """Counters by kind and one rate-limited line each. `speaker` begins each line. Thread-safe; nothing here raises."""

    def __init__(self, speaker: str, *, interval_s: float = INTERVAL_S, clock: Callable[[], float] = real_time) -> None:
        self._speaker = speaker
        self._interval_s = interval_s
        self._clock = clock
        self._lock = threading.Lock()
        self._faults: dict[str, int] = {}
        self._transitions: dict[str, int] = {}
        self._told: dict[str, tuple[float, int]] = {}  # kind -> when its last line came, and its count by then

    def counts(self) -> dict[str, int]:
        """How often each kind of fault has occurred; a copy."""
        with self._lock:
            return dict(self._faults)

    def transitions(self) -> dict[str, int]:
        """How often breakers have opened, allowed a trial, and closed; a copy."""
        with self._lock:
            return dict(self._transitions)

    def record(
        self,
        kind: str,
        meaning: str,
        *,
        count: int = 1,
        level: int = logging.WARNING,
        error: BaseException | None = None,
    ) -> None:
        """Count `kind`, and say what it means unless it was said within the interval. `error` adds its traceback."""
        self._note(self._faults, kind, meaning, count=count, level=level, error=error)

    def dropped(self, why: str, jobs: int) -> None:
        """Count jobs that were reported without having run."""
        if jobs:
            self.record(f"dropped: {why}", "jobs reported without having run", count=jobs, level=logging.INFO)

    def raised(self, operation: str, error: BaseException) -> None:
        """Count a call that raised."""
        name = type(error).__name__
        self.record(f"{operation} {name}", f"the call raised {name}: {str(error)[:ERROR_LENGTH]}")

    def contained(self, what: str) -> "Contained":
        """For `with` around code that only gives a hint, counts or places: an error there must not end the engine."""
        return Contained(self, what)

    def transition(self, kind: str, meaning: str, level: int = logging.INFO) -> None:
        """Like `record`, for a change of a tier's health."""
        self._note(self._transitions, kind, meaning, count=1, level=level, error=None)

    # -- lines -----------------------------------------------------------------

    def _note(
        self, table: dict[str, int], kind: str, meaning: str, *, count: int, level: int, error: BaseException | None
    ) -> None:
        with self._lock:
            total = table[kind] = table.get(kind, 0) + count
            now = self._clock()
            when, before = self._told.get(kind, (-math.inf, 0))
            if now - when < self._interval_s:
                return
            self._told[kind] = (now, total)
        more = "" if total - before == 1 else f", {total - before} times since the last line"
        logger.log(level, "kvledger %s: %s%s: %s", self._speaker, kind, more, meaning, exc_info=error)

    def flush(self) -> None:
        """Say what was counted and not told, before the end."""
        with self._lock:
            counts = {**self._faults, **self._transitions}
            left = {kind: count - self._told[kind][1] for kind, count in counts.items()}
            self._told.update((kind, (self._clock(), count)) for kind, count in counts.items())
        for kind, more in left.items():
            if more:
                logger.info("kvledger %s: %s, %d more since the last line", self._speaker, kind, more)


class Contained:
    """Logs and swallows an exception as the fault "bug in `what`". A broken rule of the protocol passes through."""

    __slots__ = ("_faults", "_what")

    def __init__(self, faults: Faults, what: str) -> None:
        self._faults = faults
        self._what = what

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        if not isinstance(error, Exception) or isinstance(error, ProtocolError):
            return False
        meaning = f"{error!r:.{ERROR_LENGTH}}; this may cost hits or figures, but no answer; report it"
        self._faults.record(f"bug in {self._what}", meaning, level=logging.ERROR, error=error)
        return True
