"""Guards all calls to a tier, so that a slow or broken tier costs only its own hits."""

import contextlib
import errno
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from kvledger.errors import KvledgerError
from kvledger.labels import label_in
from kvledger.mooncake.answers import answer_name
from kvledger.observe import metrics, state
from kvledger.observe.meter import Meter
from kvledger.runtime.background import LateError, call_in_thread, call_within
from kvledger.runtime.clock import running_time
from kvledger.runtime.faults import Faults
from kvledger.runtime.health import Health
from kvledger.runtime.silence import Silence
from kvledger.runtime.times import ANSWER_SHARE
from kvledger.settings.config import Settings
from kvledger.tiers.encrypted import TierCipher
from kvledger.tiers.interface import Answer, Rows, Stored, Tier

WRITE_REST_S = 5.0
"""The pause after a failed write. A copy leases its objects in the store, so copies that fail must not follow each other."""
LOOKUP_REST = 10
"""After a question that came too late, lookups pause for so many times the allowed silence."""
SLOWEST_KEY_S = 0.002
"""A tier is too slow if its answers are farther apart, with all questions that are in flight."""
KEYS_PER_QUESTION = 128
KEYS_PER_READ = 32
"""Calls are short, so that a tier that works can be told from a silent tier."""
Clock = Callable[[], float]


class WatchedTier:
    """Wraps a `Tier` with time limits, error handling and metrics, so that no tier needs its own.

    A tier that loses its connection becomes unavailable. Calls then fail at once, and a thread, the *watch*, tries to
    open the tier again. `rank` is the label of the metrics. With a `cipher`, the tier sees only
    encrypted objects. This class is thread-safe.
    """

    def __init__(
        self,
        tier: Tier,
        settings: Settings,
        faults: Faults,
        meter: Meter,
        rank: str = "",
        clock: Clock = running_time,
        *,
        cipher: TierCipher | None = None,
    ) -> None:
        self._cipher = cipher
        self.tier = tier
        self.place = f"{tier.setting} = {tier.place}"
        self.silence = Silence(clock, settings.silence_timeout_s)
        self.operation = "read_file" if tier.is_disk else "get"
        """The label of reads in the metrics, and the first word of their faults."""
        self._settings = settings
        self._faults = faults
        self._meter = meter
        self._rank = rank
        self._answer_s = ANSWER_SHARE * settings.lookup_timeout_s
        self.health = Health(faults, pause_s=LOOKUP_REST * self._answer_s)
        self._writes = Health(faults, pause_s=WRITE_REST_S)
        self._answers = 0
        self._warnings: list[str] | None = None
        self._opening = threading.Lock()
        self._has_watch = threading.Lock()
        self._ended = threading.Event()

    def start(self) -> list[str]:
        """Open the tier, so that the first requests have their hits. Returns warnings for the operator."""
        try:
            return call_within("kvledger-tier", self.open, self._settings.lookup_timeout_s)
        except OSError as error:  # a TimeoutError is one, too
            return [f"{self.place} cannot be used now ({error}); this costs hits; repair that {self.tier.name}"]

    def open(self) -> list[str]:
        """Open the tier, and return its warnings. After the first success, this only repeats the warnings. Raises OSError."""
        with self._opening, self._guarded():
            return self._open() if self._warnings is None else self._warnings

    def _open(self) -> list[str]:
        self._warnings = self.tier.open()
        if self._ended.is_set():  # `close` does not wait for an opening
            self.tier.close(0.0)
        return self._warnings

    def close(self, timeout_s: float) -> None:
        self._ended.set()
        self.tier.close(0.0 if self.health.is_away else timeout_s)

    def problem(self, *, writes: bool) -> state.Problem | None:
        """What this process knows to be wrong with the tier. Only a process that `writes` ever tries again to open the tier."""
        name = self.tier.name
        if not self.health.is_up(f"{name} lookup"):
            return state.of_tier(name, "unavailable")
        if not (writes and self.tier.is_disk):
            return None
        if self._warnings is None or self.breakers()[f"{name} write"]:
            return state.of_tier(name, "unwritable")
        return None if self.tier.is_writable else state.of_tier(name, "read only")

    def breakers(self) -> dict[str, bool]:
        """For the gauge `breaker_open`."""
        kind = f"{self.tier.name} write"
        return {kind: not self._writes.is_up(kind)} if self.tier.is_disk else {}

    # -- lookups, from one thread ----------------------------------------------

    def search(self, questions: Callable[[], None], worked: Callable[[], None]) -> None:
        """Run `questions`, which call `has`, on another thread, and wait for as long as answers keep coming fast enough.

        `worked` is called during the wait, so that this time does not count against the lookups' time limit.
        """
        kind = f"{self.tier.name} lookup"
        if not self.health.allow(kind):
            return
        self._answers = seen = 0

        def advances() -> bool:
            nonlocal seen
            recent = self._answers - seen
            seen += recent
            worked()
            return recent * SLOWEST_KEY_S >= self._answer_s

        try:
            self.health.call(questions, 2 * self._answer_s, advances)
            self.health.worked(kind)
        except LateError:
            what = f"has answered for only {seen} objects" if seen else "has not answered"
            self._is_late(f"{self.tier.name} slow", f"{what} in time (lookup_timeout_s)")
            self.health.failed(kind)
        except ConnectionError:  # counted where it was raised
            return
        except Exception as error:  # noqa: BLE001 - a lookup must never end the thread: it is a miss
            self._faults.raised(kind, error)

    def has(self, keys: Sequence[str]) -> Iterator[bool]:
        for first in range(0, len(keys), KEYS_PER_QUESTION):
            with self._guarded():
                answers = self.tier.has_each(keys[first : first + KEYS_PER_QUESTION])
            self._answers += len(answers)
            yield from answers

    # -- transfers -------------------------------------------------------------

    def read(self, keys: Sequence[str], rows: Rows) -> list[Answer]:
        """Like `Tier.read_each`, but does not raise. After an error, the remaining keys get that error without a call."""
        begun = running_time()
        answers: list[Answer] = []
        errors: list[OSError] = []
        read_each = partial(self._cipher.read_each, self.tier) if self._cipher else self.tier.read_each
        while len(answers) < len(keys) and not errors:
            some = keys[len(answers) : len(answers) + KEYS_PER_READ]
            try:
                with self._guarded(), self.silence.call(len(some) * rows.size):
                    answers += read_each(some, rows._replace(memory=rows.memory[len(answers) * rows.pitch :]))
            except ConnectionError:  # counted as one fault; the store's memory may have the objects by now
                answers += [FileNotFoundError()] * len(some)
            except OSError as error:
                answers.append(error)
            errors = [one for one in answers[-len(some) :] if not isinstance(one, int | FileNotFoundError)]
        for failure in errors:
            meaning = f"{failure}; the block is computed; check {self.place}"
            self._faults.record(f"{self.operation} {_name(failure)}", meaning)
        self._count(self.operation, answers, begun)
        return answers + errors[:1] * (len(keys) - len(answers))

    def note_silence(self) -> None:
        for _ in self.silence.newly_silent():
            limit_s = self.silence.timeout_s
            self._is_late(f"{self.operation} call silent", f"gave no answer within {limit_s:g} s (silence_timeout_s)")

    def rests(self) -> bool:
        """Whether background work on this tier pauses, because the tier is unavailable or a write has failed recently."""
        return self.health.is_lost or self._writes.rests(f"{self.tier.name} write")

    def write(self, objects: Sequence[Stored], *, durable: bool) -> None:
        """Write the objects that the tier lacks, and count them. Raises OSError.

        All KV reaches a tier through here, so this is what keeps the blocks of `disk: false` out of every tier.
        """
        objects = [one for one in objects if not label_in(one.key).in_memory]
        begun = running_time()
        write_new = partial(self._cipher.write_new, self.tier) if self._cipher else self.tier.write_new
        with self._guarded():
            new = write_new(objects, durable=durable)
        if new:
            self._writes.worked(f"{self.tier.name} write")
            self._count("write_file", [size for _, _, size in new], begun)

    def run_upkeep(self, work: Callable[[], bool | None]) -> bool | None:
        """Run background work on the tier, and return its result. None during a pause (`rests`), which an OSError begins."""
        try:
            if not self.rests():
                self.open()
                result = work()
                self.tier.tidy()
                return result
        except ConnectionError as error:
            self._mark_unavailable(str(error))
        except OSError as error:
            self._writes.failed(f"{self.tier.name} write")
            meaning = f"{self.place} takes no new blocks ({error}); this costs hits; repair that {self.tier.name}"
            self._faults.record(f"{self.tier.name} error", meaning)
        return None

    def reject(self, keys: Sequence[str], blocks: int) -> None:
        """Remove objects that have failed their check, and count so many blocks as damaged. Copies in other tiers stay."""
        if keys:
            meaning = f"an object in {self.place} was changed or cut off; it is deleted, and its block is computed"
            self._faults.record(f"{self.operation} wrong checksum", meaning, count=blocks)
            self.remove(keys)

    def remove(self, keys: Sequence[str], *, is_watch: bool = False) -> None:
        """Remove these objects now, or if the tier is unavailable, before this process reads there again (`OwesRemoval`)."""
        for number, key in enumerate(keys):
            try:
                with self._guarded(is_watch=is_watch), self.silence.call():
                    self.tier.remove(key)
            except ConnectionError:
                self.health.lose(keys[number:])
                return
            except OSError as error:
                meaning = f"{error}; a wrong object stays, and its block is computed each time; delete the object"
                self._faults.record(f"remove_file {_name(error)}", meaning)

    def _count(self, operation: str, answers: Sequence[Answer], begun: float) -> None:
        self._meter.observe(metrics.CALL_TIME, running_time() - begun, self._rank, operation)
        self._meter.add(metrics.BYTES, sum(one for one in answers if isinstance(one, int)), self._rank, operation)
        for code, count in Counter("OK" if isinstance(one, int) else _name(one) for one in answers).items():
            self._meter.add(metrics.OBJECTS, count, self._rank, operation, code)

    # -- a tier that is unavailable --------------------------------------------

    @contextlib.contextmanager
    def _guarded(self, *, is_watch: bool = False) -> Iterator[None]:
        """Guard a call to the tier: turn each error into an OSError, and note if it makes the tier unavailable.

        While the tier is unavailable, only the watch gets through.
        """
        if self.health.is_lost and not is_watch:
            raise ConnectionError("it is unavailable")
        try:
            yield
        except ConnectionError as error:
            self._mark_unavailable(str(error))
            raise
        except KvledgerError as error:
            self.health.lose()
            self._ended.set()
            meaning = f"{self.place} is not used until the engine restarts: {error}"
            self._faults.record(f"{self.tier.name} refused", meaning)
            raise ConnectionError(meaning) from error
        except Exception as error:  # noqa: BLE001 - a tier's library may have its own errors
            raise error if isinstance(error, OSError) else OSError(repr(error)) from None

    def _is_late(self, fault: str, what: str) -> None:
        if self.tier.is_disk:
            self._faults.record(fault, f"{self.place} {what}; blocks are computed; check it, or raise that limit")
        else:
            self._mark_unavailable(f"it {what}")

    def _mark_unavailable(self, why: str) -> None:
        if not self.health.is_lost:
            self._faults.record(f"{self.tier.name} unavailable", f"{self.place}: {why}; its objects count as misses")
        self.health.lose()
        if self._has_watch.acquire(blocking=False):
            call_in_thread("kvledger-tier-watch", self._watch)

    def _watch(self) -> None:
        while not self._ended.wait(self._settings.breaker_open_s):
            self.check()

    def check(self) -> None:
        """Try once to bring an unavailable tier back. The watch does this, so that no request waits for the attempt."""
        with contextlib.suppress(OSError), self._opening, self._guarded(is_watch=True):
            if self.health.is_lost and not (self.silence.threads() or self._ended.is_set()):
                self._open()
                owed = list(self.health.owed)
                self.remove(owed, is_watch=True)  # what fails is owed anew
                self.health.regain(len(owed))
                if not self.health.is_away:
                    self._faults.transition(f"{self.tier.name} back", f"{self.place} answers, and is in use")


def _name(error: OSError) -> str:
    if isinstance(error, FileNotFoundError):
        return "OBJECT_NOT_FOUND"
    if error.errno and error.errno < 0:  # a code of Mooncake
        return answer_name(error.errno)
    return errno.errorcode.get(error.errno or 0, type(error).__name__)
