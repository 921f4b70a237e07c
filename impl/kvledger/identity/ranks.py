"""What the scheduler's process asks its ranks about their weights. `rank_weights.py` answers in the ranks."""

import logging
import secrets
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

from kvledger.clock import real_time
from kvledger.identity.rank_calls import is_empty_method, wakes_weights
from kvledger.identity.rank_weights import Reading, read_weights
from kvledger.keys import fingerprint
from kvledger.vllm_glue import reach

logger = logging.getLogger(__name__)

T = TypeVar("T")

TIMEOUT_S = 300.0
"""vLLM gives a step so long, and a question waits behind the steps in flight."""


class Content(NamedTuple):
    """The digests of `Reading`, over all ranks in their order."""

    parameters: str
    others: str

    def __str__(self) -> str:
        return f"parameters={self.parameters} others={self.others}"


def answer(worker: Any, ticket: str, subject: str, method: str) -> tuple[str, object]:
    """Runs in a rank. After a call that has failed on one rank, vLLM may take another rank's old answer for the next answer."""
    questions: dict[str, Callable[[], object]] = {
        "weights": lambda: read_weights(worker),
        "adapters": lambda: read_weights(worker, only_adapters=True),
        "method": lambda: is_empty_method(worker, method),
    }
    return ticket, questions[subject]()


class Ranks:
    """The `count` ranks of vLLM's EngineCore `core`. No method raises: `obstacle` says why an answer is None."""

    def __init__(self, core: Any, count: int = 1) -> None:
        self.at_start: Content | None = None
        self.obstacle = "kvledger runs without vLLM's engine" if core is None else "read_weights is false"
        self._core = None if core is None else weakref.proxy(core)
        self._count = count
        self._are_asleep = False

    def start(self) -> None:
        """Read the weights of the start. This cannot wait for the first call, because a trainer may write without a call."""
        began = real_time()
        if readings := self._readings("weights"):
            self.at_start = _content(readings)
            gigabytes = sum(reading.size for reading in readings) / 1e9
            seconds = real_time() - began
            logger.info("kvledger: read %.2f GB of weights in %.3f s: %s", gigabytes, seconds, self.at_start)

    @property
    def are_readable(self) -> bool:
        """An obstacle of the start lasts, so the ranks are not asked again."""
        return self.at_start is not None

    def are_paused(self) -> bool:
        return reach.is_paused(self._core)

    def are_serving(self) -> bool:
        return reach.has_own_process(self._core) and not self.are_paused()

    def called(self, name: str, arguments: tuple[Any, ...], *, worked: bool) -> None:
        """vLLM's executor does not note a sleep that has failed on one rank, or that a program has sent to the ranks itself."""
        wakes = wakes_weights(name, arguments)
        if wakes is False or (wakes and worked):
            self._are_asleep = not wakes

    def read(self) -> Content | None:
        readings = self._readings("weights") if self.are_readable else None
        return _content(readings) if readings else None

    def read_adapters(self) -> dict[int, str | None] | None:
        """The digest of each adapter, by its number. The digest is None if only some ranks hold the adapter."""
        readings = self._readings("adapters")
        if readings is None:
            return None
        digests: dict[int, str | None] = {}
        for number in {number for reading in readings for number in reading.adapters}:
            by_rank = [reading.adapters.get(number) for reading in readings]
            digests[number] = fingerprint({"ranks": by_rank}) if all(by_rank) else None
        return digests

    def is_empty(self, method: str) -> bool:
        """Whether this method of the workers does nothing, as with a liveness probe."""
        answers = self._ask("method", bool, method)
        return not isinstance(answers, str) and all(answers)

    def _readings(self, subject: str) -> list[Reading] | None:
        if self._are_asleep or reach.are_weights_asleep(self._core):
            self.obstacle = "the ranks sleep"
        elif isinstance(readings := self._ask(subject, Reading), str):
            self.obstacle = readings
        elif causes := [reading.unreadable for reading in readings if reading.unreadable]:
            self.obstacle = causes[0]
        else:
            return readings
        return None

    def _ask(self, subject: str, kind: type[T], method: str = "") -> list[T] | str:
        """The answers of all ranks, or why some are missing."""
        ticket = secrets.token_hex(8)
        try:
            replies = reach.ask_ranks(self._core, answer, (ticket, subject, method), TIMEOUT_S)
            answers = [value for returned, value in replies if returned == ticket and isinstance(value, kind)]
        except Exception as error:  # noqa: BLE001 - unknown weights cost hits, and must not end the engine
            return f"the call to the ranks has failed with {error!r:.200}"
        if len(answers) != self._count:
            return f"{len(answers)} of {self._count} ranks answer this process, as with an external launcher"
        return answers


def _content(readings: list[Reading]) -> Content:
    parameters = fingerprint({"ranks": [reading.parameters for reading in readings]})
    others = fingerprint({"ranks": [reading.others for reading in readings]})
    return Content(parameters, others)
