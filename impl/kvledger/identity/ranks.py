"""Reads the weights of an engine's ranks from the scheduler's process. `rank_weights.py` is the part that runs in the ranks."""

import logging
import secrets
from collections.abc import Callable, Collection, Iterable
from typing import Any, NamedTuple, TypeVar

from kvledger.identity.foreign_code import ForeignCode, Patch, foreign_code
from kvledger.identity.rank_calls import is_empty_method, wakes_weights
from kvledger.identity.rank_weights import AdapterDigests, Reading, read_adapters, read_weights
from kvledger.keys import fingerprint
from kvledger.runtime.clock import real_time
from kvledger.vllm_glue.engine import Engine

logger = logging.getLogger(__name__)

T = TypeVar("T")

TIMEOUT_S = 300.0
"""vLLM gives a step so long, and a question waits behind the steps in flight."""


class Content(NamedTuple):
    """The digests of the model on all ranks. Each field joins that field of every rank's `Reading`, in the order of the ranks."""

    parameters: str
    others: str
    buffers: str = ""
    facts: str = ""
    is_complete: bool = True

    @property
    def weights(self) -> tuple[str, str]:
        """What a checkpoint holds, and so what training changes."""
        return self.parameters, self.buffers

    def __str__(self) -> str:
        return f"parameters={self.parameters} others={self.others}"


def answer(worker: Any, ticket: str, subject: str, argument: Any) -> tuple[str, object]:
    """Answer one question of `Ranks`. This runs in a rank.

    The `ticket` ties the answer to its question: after a call that has failed on one rank, vLLM may take another rank's
    old answer for the next answer.
    """
    questions: dict[str, Callable[[], object]] = {
        "weights": lambda: read_weights(worker),
        "others": lambda: read_weights(worker, with_parameters=False),
        "adapters": lambda: read_adapters(worker, argument),
        "code": lambda: foreign_code(worker),
        "files": argument,
        "method": lambda: is_empty_method(worker, argument),
    }
    return ticket, questions[subject]()


class Ranks:
    """Asks the ranks for digests of their weights and adapters, so that the scheduler side can tell when they change.

    No method raises. If a reading fails or is incomplete, `obstacle` holds the reason.
    """

    def __init__(self, engine: Engine) -> None:
        self.at_start: Content | None = None
        self.obstacle = "read_weights is false" if engine.has_core else "kvledger runs without vLLM's engine"
        self.new_patches: frozenset[Patch] = frozenset()
        """The foreign code of the last reading that the ranks did not have at the start."""
        self._first_patches: frozenset[Patch] = frozenset()
        self._engine = engine
        self._count = engine.facts.ranks
        self._are_asleep = False

    def start(self) -> None:
        """Read the weights of the start. This cannot wait for the first call, because a trainer may write without a call."""
        if not self._engine.has_core:
            return
        began = real_time()
        if readings := self._readings("weights"):
            self._first_patches = _patches(readings)
            self.at_start = _content(readings)
            gigabytes = sum(reading.size for reading in readings) / 1e9
            seconds = real_time() - began
            logger.debug("kvledger: read %.2f GB of weights in %.3f s: %s", gigabytes, seconds, self.at_start)
        if not self.are_readable:
            logger.debug("kvledger: not all weights can be read, because %s", self.obstacle)

    @property
    def are_readable(self) -> bool:
        """Whether all weights could be read at the start. Only then can a digest name an epoch."""
        return self.at_start is not None and self.at_start.is_complete

    @property
    def are_comparable(self) -> bool:
        """Whether any weights could be read at the start. Otherwise the ranks are not asked again."""
        return self.at_start is not None

    @property
    def is_in_process(self) -> bool:
        """Whether the engine runs inside a program, which can then change the model without a call to the ranks."""
        return not self._engine.has_own_process

    def are_paused(self) -> bool:
        return self._engine.is_paused()

    def called(self, name: str, arguments: tuple[Any, ...], *, worked: bool) -> None:
        """Note whether this call to the ranks has put the weights to sleep, or has woken them.

        vLLM's executor does not note a sleep that has failed on one rank, or that a program has sent to the ranks
        itself.
        """
        wakes = wakes_weights(name, arguments)
        if wakes is False or (wakes and worked):
            self._are_asleep = not wakes

    def read(self, *, with_parameters: bool = True) -> Content | None:
        subject = "weights" if with_parameters else "others"
        readings = self._readings(subject) if self.are_comparable else None
        if not readings:
            return None
        self.new_patches = _patches(readings) - self._first_patches
        if not self.new_patches:
            return _content(readings)
        self.obstacle = str(min(self.new_patches))
        return _content(readings)._replace(is_complete=False)

    def read_adapters(self, numbers: Collection[int] | None = None) -> dict[int, AdapterDigests | None] | None:
        """The digests of these adapters, or of all, by number. They are None if only some ranks hold the adapter."""
        readings = self._readings("adapters", numbers)
        if readings is None:
            return None
        digests: dict[int, AdapterDigests | None] = {}
        for number in {number for reading in readings for number in reading.adapters}:
            by_rank = [reading.adapters[number] for reading in readings if number in reading.adapters]
            joined = AdapterDigests(_join(one.on_host for one in by_rank), _join(one.whole for one in by_rank))
            digests[number] = joined if len(by_rank) == len(readings) else None
        return digests

    def foreign_code(self) -> list[ForeignCode]:
        """What each rank has found."""
        answers = self._ask("code", ForeignCode, None)
        return [ForeignCode.unknown(answers)] if isinstance(answers, str) else answers

    def all_find(self, digest: bytes | None, read: Callable[[], bytes | None]) -> bool:
        """Whether `read` gives this digest on each rank's host."""
        return self._ask("files", bytes, read) == [digest] * self._count

    def is_empty(self, method: str) -> bool:
        """Whether this method of the workers does nothing, as with a liveness probe."""
        answers = self._ask("method", bool, method)
        return not isinstance(answers, str) and sum(answers) == self._count

    def _readings(self, subject: str, argument: object = None) -> list[Reading] | None:
        if self._are_asleep or self._engine.are_weights_asleep():
            self.obstacle = "the ranks sleep"
            return None
        readings = self._ask(subject, Reading, argument)
        if isinstance(readings, str):
            self.obstacle = readings
            return None
        if len(readings) != self._count:
            self.obstacle = f"{len(readings)} of {self._count} ranks answer this process, as with an external launcher"
            if self.are_readable or not readings:
                return None
            readings = [reading._replace(unreadable=self.obstacle) for reading in readings]
        if causes := [reading.unreadable for reading in readings if reading.unreadable]:
            self.obstacle = causes[0]
        return None if any(reading.has_failed for reading in readings) else readings

    def _ask(self, subject: str, kind: type[T], argument: object) -> list[T] | str:
        """The ranks' answers to this very question, or why there are none."""
        ticket = secrets.token_hex(8)
        try:
            replies = self._engine.ask_ranks(answer, (ticket, subject, argument), TIMEOUT_S)
            return [value for returned, value in replies if returned == ticket and isinstance(value, kind)]
        except Exception as error:  # noqa: BLE001 - unknown weights cost hits, and must not end the engine
            return f"the call to the ranks has failed with {error!r:.200}"


def _content(readings: list[Reading]) -> Content:
    return Content(
        parameters=_join(reading.parameters for reading in readings),
        others=_join(reading.others for reading in readings),
        buffers=_join(reading.buffers for reading in readings),
        facts=_join([*(reading.facts for reading in readings), *map(repr, sorted(_patches(readings)))]),
        is_complete=not any(reading.unreadable for reading in readings),
    )


def _patches(readings: list[Reading]) -> frozenset[Patch]:
    return frozenset(patch for reading in readings for patch in reading.patches)


def _join(digests: Iterable[str]) -> str:
    return fingerprint({"ranks": list(digests)})
