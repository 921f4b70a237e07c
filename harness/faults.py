"""A store client with faults put in on purpose: delays for the demo, scripted failures for traces and tests.

A wrapper around a real client or a `MemoryStore`, never a store of its own. Deterministic (faults are found by operation
and call number, or by key; nothing is random); without a matching fault a call reaches the wrapped client unchanged; every
wait ends by itself, and at `close`.
"""

import logging
import threading
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, cast

from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code
from kvledger.mooncake.forwarding import ForwardingClient
from kvledger.mooncake.native import one_per_key
from kvledger.mooncake.selftest import MARK
from kvledger.runtime.clock import wait_running
from kvledger.runtime.faults import Faults

logger = logging.getLogger(__name__)

Operation = Literal["exists", "put", "get", "remove"]
GATE_TIMEOUT_S = 120.0


def _wait(event: threading.Event, timeout_s: float) -> bool:
    """kvledger measures in running time. In real time, a pause of the process would swallow a delay."""
    return wait_running(event.wait, timeout_s)


class Gate:
    """Holds calls until it is opened. A test waits for `reached`, looks around, then opens."""

    def __init__(self, *, timeout_s: float = GATE_TIMEOUT_S) -> None:
        self.reached = threading.Event()
        self._open = threading.Event()
        self._timeout_s = timeout_s

    def open(self) -> None:
        """Let held and later calls through."""
        self._open.set()

    def close(self) -> None:
        """Hold later calls again."""
        self._open.clear()

    def pass_through(self) -> None:
        """Wait until the gate is open. Raises TimeoutError rather than wait for ever."""
        self.reached.set()
        if not _wait(self._open, self._timeout_s):
            raise TimeoutError(f"a fault gate stayed closed for {self._timeout_s:g} s")


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """What happens to call number `call` (the first is 1; None: to every call) of `operation`.

    In this order: the call waits at `gate`; `error` is raised instead of the call; or `code` is answered, for
    `positions` or for all, the real call being made only if `transfer` says so (bytes moved, answer lost); or `short`
    drops the last entry of the real answer; or `nothing` is the answer (None).
    """

    operation: Operation
    call: int | None = None
    gate: Gate | None = None
    error: Exception | None = None
    code: int | None = None
    positions: frozenset[int] | None = None
    transfer: bool = False
    short: bool = False
    nothing: bool = False


class FaultyStore(ForwardingClient):
    """A client that delays and fails as told, then does what the wrapped client does.

    A `Fault` concerns a call. With `label`, faults can also concern objects: `answers[label(operation, key)]` is the answer
    for that key, and the wrapped client does not hear of the key. An exception there ends the call at that key.
    """

    def __init__(
        self,
        inner: StoreClient,
        *,
        delay_s: float = 0.0,
        faults: Iterable[Fault] = (),
        label: Callable[[Operation, str], Hashable] | None = None,
        spares_self_test: bool = True,
    ) -> None:
        self._inner = inner
        self._counted = Faults("faulty store")
        self._delay_s = delay_s
        self._faults = list(faults)
        self._label = label
        self._spares_self_test = spares_self_test
        self.answers: dict[Hashable, int | BaseException] = {}
        self.asked: list[tuple[Operation, list[str]]] = []
        """The keys of each call that has begun. Only with `label`, because the list would grow during a long run."""
        self.callers: set[str] = set()
        """The names of the threads that have made a call."""
        self._calls: Counter[str] = Counter()
        self._lock = threading.Lock()
        self._closing = threading.Event()
        self.registered: dict[int, int] = {}
        """The address and size of all memory that Mooncake can read and write."""
        if delay_s > 0 or self._faults:
            logger.warning(
                "kvledger: STORE FAULTS ARE ON: every store operation waits %.0f ms first, %d scripted faults",
                delay_s * 1000,
                len(self._faults),
            )

    def add(self, fault: Fault) -> None:
        """Script one more fault; call numbers count from the making of this object."""
        with self._lock:
            self._faults.append(fault)

    def clear(self) -> None:
        """Forget all faults that are still to come."""
        with self._lock:
            self._faults.clear()

    def calls(self, operation: Operation) -> int:
        """How many calls of `operation` have begun."""
        with self._lock:
            return self._calls[operation]

    def count_faults_in(self, faults: Faults) -> None:
        self._counted = faults
        self._inner.count_faults_in(faults)

    def exists(self, keys: list[str]) -> list[int]:
        return self._run("exists", self._inner.exists, keys)

    def probe(self, keys: list[str]) -> list[int]:
        return self._run("exists", self._inner.probe, keys)

    def _reach(self) -> StoreClient:
        return self._inner

    def can_probe(self) -> bool:
        return self._inner.can_probe()

    def put(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]], *, keep: bool = False) -> list[int]:
        return self._run("put", partial(self._inner.put, keep=keep), keys, ptrs, sizes)

    def put_near(
        self, owners: Sequence[str], keys: list[str], ptrs: list[list[int]], sizes: list[list[int]], *, keep: bool
    ) -> list[int]:
        return self._run("put", partial(self._inner.put_near, owners, keep=keep), keys, ptrs, sizes)

    def get(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]]) -> list[int]:
        return self._run("get", self._inner.get, keys, ptrs, sizes)

    def get_parts(self, keys: list[str], ptrs: list[int], sizes: list[int], offsets: list[int]) -> list[int]:
        return self._run("get", self._inner.get_parts, keys, ptrs, sizes, offsets)

    def remove(self, keys: list[str]) -> list[int]:
        return self._run("remove", self._inner.remove, keys)

    def register(self, ptr: int, size: int) -> None:
        self._inner.register(ptr, size)
        self.registered[ptr] = size

    def unregister(self, ptr: int) -> None:
        self._inner.unregister(ptr)
        self.registered.pop(ptr, None)

    def remove_unused(self, keys: list[str]) -> list[int]:
        return self._run("remove", self._inner.remove_unused, keys)

    def remove_by_prefix(self, prefix: str, *, force: bool = False) -> int:
        return self._inner.remove_by_prefix(prefix, force=force)

    def remove_matching(self, pattern: str, *, force: bool = False) -> int:
        return self._inner.remove_matching(pattern, force=force)

    def health(self) -> int:
        return self._inner.health()

    def close(self, timeout_s: float) -> None:
        """Ends delays, and opens every gate."""
        self._closing.set()
        for fault in self._faults:
            if fault.gate is not None:
                fault.gate.open()
        self._inner.close(timeout_s)

    def _run(self, operation: Operation, method: Callable[..., list[int]], *columns: list[Any]) -> list[int]:
        """The first column has the keys."""
        keys = columns[0]
        self.callers.add(threading.current_thread().name)
        if self._spares_self_test and keys and MARK in keys[0]:
            return method(*columns)
        call = partial(method, *columns)
        if self._label is not None:
            self.asked.append((operation, keys))
            labels = [self._label(operation, key) for key in keys]
            call = partial(self._answer_by_key, labels, method, columns)
        faults = self._due(operation)
        if self._delay_s > 0:
            _wait(self._closing, self._delay_s)
        for fault in faults:
            if fault.gate is not None:
                fault.gate.pass_through()
        for fault in faults:
            if fault.error is not None:
                raise fault.error
        return one_per_key(self._counted, operation, _answer(faults, call, len(keys)), len(keys))

    def _answer_by_key(
        self, labels: list[Hashable], method: Callable[..., list[int]], columns: Iterable[list[Any]]
    ) -> list[int]:
        answers = []
        for label, *arguments in zip(labels, *columns, strict=True):
            answer = self.answers.get(label)
            if isinstance(answer, BaseException):
                raise answer
            if answer is None:
                (answer,) = method(*([argument] for argument in arguments))
            answers.append(int(answer))
        return answers

    def _due(self, operation: Operation) -> list[Fault]:
        with self._lock:
            self._calls[operation] += 1
            number = self._calls[operation]
            return [f for f in self._faults if f.operation == operation and f.call in (None, number)]


def _answer(faults: list[Fault], call: Callable[[], list[int]], keys: int) -> list[int]:
    """The answer of the call as the faults change it; the call is left out if no entry of it would count."""
    coded = [f for f in faults if f.code is not None]
    replaced = any(f.positions is None and not f.transfer for f in coded)
    answer = [int(Code.INTERNAL_ERROR)] * keys if replaced else call()
    if any(f.nothing for f in faults):
        return cast("list[int]", None)
    for fault in coded:
        answer = [
            fault.code if fault.code is not None and (fault.positions is None or i in fault.positions) else entry
            for i, entry in enumerate(answer)
        ]
    return answer[:-1] if any(f.short for f in faults) else answer
