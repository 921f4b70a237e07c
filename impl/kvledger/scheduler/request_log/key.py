"""The key of a log's ids. The engines of a store agree on it, and a reader of the logs cannot derive it.

With `secret_file`, the key follows from that secret. Otherwise, also with `store_secret`, each engine draws a *seed*, and takes
any older seed that it finds. So a new engine never changes the key of a running fleet, and engines that disagree converge.
"""

import contextlib
import hashlib
import logging
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from kvledger.keys import KeySpace
from kvledger.mooncake.client import StoreClient
from kvledger.runtime.background import call_in_thread
from kvledger.runtime.clock import real_time
from kvledger.scheduler.request_log.key_places import InFile, InMemory, InTier, Place, new_seed
from kvledger.settings.config import Settings
from kvledger.watched_tier import WatchedTier

logger = logging.getLogger(__name__)

FIRST_WAIT_S = 3.0
"""So long after the start, a log waits for the first answers. Otherwise its first lines would have a key of their own."""
FAILURES_TO_WARN = 3
"""A full store refuses a put now and then."""


@dataclass(slots=True)
class _Visits:
    """The checks of one place."""

    place: Place
    last: Future[None] | None = None
    next_at: float = 0.0
    seed: str = ""
    """The engine's seed at the start of the last check."""
    failures: int = 0


class LogKey:
    """Each check has its own thread, so a place that hangs delays neither the log nor the other places."""

    def __init__(
        self,
        settings: Settings,
        keys: KeySpace,
        client: StoreClient | None,
        tiers: Sequence[WatchedTier],
        record_dir: Path,
        clock: Callable[[], float] = real_time,
    ) -> None:
        self._of_secret = keys.secrets[0].request_log_key() if keys.secrets else None
        self._clock = clock
        self._seed = new_seed()
        self._adopting = threading.Lock()
        self._wait_until = clock() + FIRST_WAIT_S
        places: list[Place] = [InFile(settings, record_dir), *map(InTier, tiers)]
        if client is not None:
            places.append(InMemory(client))
        self._visits = [] if keys.secrets else [_Visits(place) for place in places]
        self._start_checks()

    def current(self) -> bytes:
        """32 bytes. One thread calls this about once a second, also in an idle engine, because the calls renew the seed."""
        self._start_checks()
        if (left_s := self._wait_until - self._clock()) > 0:
            wait([visits.last for visits in self._visits if visits.last], left_s)
        return self._of_secret or hashlib.sha256(f"kvledger record {self._seed}".encode()).digest()

    def _start_checks(self) -> None:
        now = self._clock()
        is_new = now < self._wait_until  # engines that start together may miss each other in their first check
        for visits in self._visits:
            is_due = is_new or now >= visits.next_at or visits.seed != self._seed
            if is_due and (visits.last is None or visits.last.done()):
                visits.next_at = now + visits.place.check_every_s
                visits.seed = self._seed
                with contextlib.suppress(RuntimeError):  # the process gets no more threads, or is ending
                    visits.last = call_in_thread("kvledger-log-key", partial(self._check, visits))

    def _check(self, visits: _Visits) -> None:
        place = visits.place
        try:
            if place.is_usable():
                found = place.oldest(self._seed)
                with self._adopting:
                    self._seed = min(self._seed, found)
                place.keep(self._seed)
                visits.failures = 0
        except Exception as error:  # noqa: BLE001 - a program's own client or tier may raise anything
            visits.failures += 1
            if visits.failures == FAILURES_TO_WARN:
                # The error's whole text may name a note, and so show the seed.
                logger.warning(
                    "kvledger: %s does not keep the key of record_dir (%s), so request logs of other engines or starts "
                    "may show no common prompts with this log; repair that, or give all engines one secret_file",
                    place.name,
                    getattr(error, "strerror", None) or type(error).__name__,
                )
