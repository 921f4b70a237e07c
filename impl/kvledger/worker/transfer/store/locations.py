"""Asks the master where the objects of waiting loads lie: one call serves many pieces and many short hits.

A call takes about as long as the copy of a piece, because it needs the master and a free core. An answer may be old when a
piece uses it. That costs at most a get, because each copy out of shared memory is checked.
"""

import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice

from kvledger.local_store.shared_memory import Located
from kvledger.protocol import Job

KEYS_PER_CALL = 512
"""Python's interpreter lock is held while an answer is read, and the model's thread needs that lock."""


@dataclass(slots=True)
class _Load:
    """An open load, with the keys that nobody has located yet, and the answers for the other keys."""

    job: Job
    unasked: Iterator[str] | None = None
    answers: dict[str, Located | None] = field(default_factory=dict)


class Locations:
    """Caches where the objects of open loads lie in shared memory. Each call to the master also asks ahead for other loads.

    An answer keeps the store's memory mapped, so `close` must follow each `open`. This class is thread-safe.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._loads: dict[int, _Load] = {}
        self._unasked: dict[int, _Load] = {}
        """The loads that have keys which no call has asked for, oldest first."""

    def open(self, job: Job) -> None:
        """Note a load that will come, so that other calls can ask ahead for it.

        If it is long, or reads other forms than the rank's own, each of its pieces asks alone.

        Nobody asks ahead for a load that only reads lower tiers.
        """
        if not job.forms and len(job.from_disk) < len(job.hashes) <= KEYS_PER_CALL:
            with self._lock:
                self._loads[job.job_id] = self._unasked[job.job_id] = _Load(job)

    def close(self, job_id: int) -> None:
        with self._lock:
            self._loads.pop(job_id, None)
            self._unasked.pop(job_id, None)

    def of(
        self,
        job_id: int,
        keys: list[str],
        locate: Callable[[list[str]], Located | None],
        keys_of: Callable[[Job], list[str]],
    ) -> Located | None:
        """An answer of `locate` that covers these keys of a load."""
        with self._lock:
            answers = load.answers if (load := self._loads.get(job_id)) else {}
            if keys[0] in answers and all(key in answers and answers[key] is answers[keys[0]] for key in keys):
                return answers[keys[0]]
            ahead = self._take_unasked(KEYS_PER_CALL - len(keys), keys_of)
        located = locate([*keys, *(key for _, its_keys in ahead for key in its_keys)])
        with self._lock:
            for waiting, its_keys in ahead:
                waiting.answers |= dict.fromkeys(its_keys, located)
        return located

    def _take_unasked(self, most: int, keys_of: Callable[[Job], list[str]]) -> list[tuple[_Load, list[str]]]:
        taken = []
        while most > 0 and self._unasked:
            load = next(iter(self._unasked.values()))
            load.unasked = load.unasked or _in_memory(load.job, keys_of(load.job))
            taken.append((load, keys := list(islice(load.unasked, most))))
            if most := most - len(keys):
                del self._unasked[load.job.job_id]
        return taken


def _in_memory(job: Job, keys: list[str]) -> Iterator[str]:
    """The job's keys that the lookup has found in memory. Mooncake would log an error for each other key."""
    below = set(job.from_disk)
    return (key for position, key in enumerate(keys) if position not in below)
