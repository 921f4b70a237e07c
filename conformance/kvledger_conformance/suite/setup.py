"""What a target may prepare for one engine. kvledger's own targets use nothing else."""

import contextlib
import importlib
import inspect
import os
import tempfile
import time
import uuid
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any
from unittest import mock

from kvledger_conformance.engine.compat import Shape
from kvledger_conformance.link.link import Link
from kvledger_conformance.store import calls
from kvledger_conformance.store.world import World
from kvledger_conformance.suite.proxy import Proxy

FAILED = calls.StoreFailedError("the suite lets this call of the store fail")


class _Time:
    """The module `time`, with the suite's clock."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.monotonic = self.perf_counter = self.time = clock

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)


class Setup:
    """A target's `prepare` gets this before an engine is built. All of it is undone after the engine's shutdown.

    In a pair, the prefiller comes first. Its setup is the decoder's `peer`, and both have the same folder and link.
    """

    def __init__(
        self,
        shape: Shape,
        address: str,
        clock: Callable[[], float],
        stack: contextlib.ExitStack,
        world: World | None = None,
        peer: "Setup | None" = None,
    ) -> None:
        self.shape = shape
        self.address = address
        """Of the simulated Mooncake master."""
        self.lose: Callable[[], object] | None = None
        """Set this to a function that empties your store. The suite calls it between a lookup and its load."""
        self.follows_clock: bool = peer is not None and peer.follows_clock
        self.replaced: list[str] = [] if peer is None else peer.replaced
        """What `patch` has replaced. A result names it."""
        self._clock, self._stack, self._world = clock, stack, world or World()
        self.peer = peer
        self.engine_id = uuid.uuid4().hex[:8]
        self.link: Link = Link(self._world) if peer is None else peer.link
        """The network between the engines of a pair."""
        self.proxy: Proxy = Proxy() if peer is None else peer.proxy
        """Set this if the requests of a pair need other `kv_transfer_params` than NIXL's."""
        self.timers: list[Callable[[], None]] = [] if peer is None else peer.timers
        """Add a function here that shall run whenever the suite's clock has moved, such as one that wakes an event loop."""
        self._intercepted: set[tuple[int, str]] = set() if peer is None else peer._intercepted  # noqa: SLF001

    @cached_property
    def folder(self) -> Path:
        """An empty folder."""
        if self.peer is not None:
            return self.peer.folder
        made = tempfile.TemporaryDirectory(prefix="conformance-", ignore_cleanup_errors=True)
        return Path(self._stack.enter_context(made))

    def patch(self, owner: Any, name: str, value: Any) -> None:
        """Replace an attribute of a module or class, for example a GPU kernel by torch."""
        self._stack.enter_context(mock.patch.object(owner, name, value))
        label = f"{getattr(owner, '__name__', type(owner).__name__).rpartition('.')[2]}.{name}"
        if label not in self.replaced:
            self.replaced.append(label)

    def intercept(self, owner: Any, name: str, operation: str, *, failure: Any = FAILED, per_key: bool = False) -> None:
        """Let the suite delay, hang and fail a call to your store: the function `name` of a class, a module or an object.

        `operation` says what the call does: "put", "get", "exists" or "close". `failure` is what your store does when this
        call fails. An exception is raised, a function is called with the call's arguments, and anything else is returned.
        With `per_key`, the call takes lists with an entry for each key, and answers with such a list. `failure` is then the
        entry of a failed key, and the suite can fail single keys.

        Raises:
            ValueError: another operation, or `per_key` without such an entry.
        """
        if operation not in calls.OPERATIONS:
            raise ValueError(f"operation {operation!r} of {name} is unknown; use one of {', '.join(calls.OPERATIONS)}")
        if per_key and (isinstance(failure, BaseException) or callable(failure)):
            raise ValueError(f"failure={failure!r} of {name} is no entry of a list; give one, such as failure=False")
        if (id(owner), name) in self._intercepted:  # by the other engine of a pair
            return
        self._intercepted.add((id(owner), name))
        of_class = inspect.isclass(owner)
        is_static = of_class and isinstance(inspect.getattr_static(owner, name), (staticmethod, classmethod))
        call = calls.StoreCall(self._world, operation, failure, per_key, is_method=of_class and not is_static)
        wrapped = call.around(getattr(owner, name))
        self._stack.enter_context(mock.patch.object(owner, name, staticmethod(wrapped) if is_static else wrapped))
        self._world.intercepted.add(operation)

    def reveal(self, key: Callable[[str], str], data: Callable[[str, bytes], bytes]) -> None:
        """Let the suite check each put of a connector that hides its keys or encrypts its objects.

        `key` turns a stored key into one with vLLM's block hash. `data` gets a stored key and its object, and gives the KV.
        """
        self._world.plain_key, self._world.plain_bytes = key, data

    def environment(self, **variables: str) -> None:
        """Set environment variables."""
        self._stack.enter_context(mock.patch.dict(os.environ, variables))

    def follow_clock(self, *modules: str) -> Callable[[], float]:
        """Let the connector's time limits go by the suite's clock, which passes a second with each step.

        In the named modules, `time.monotonic`, `time.perf_counter` and `time.time` read that clock. A connector that
        takes a clock can be given the returned function instead.
        """
        self.follows_clock = True
        for name in modules:
            module = importlib.import_module(name)
            self._stack.enter_context(mock.patch.object(module, "time", _Time(self._clock), create=True))
        return self._clock

    def at_end(self, function: Callable[[], object]) -> None:
        """Call a function after the engine's shutdown, for example to end a thread."""
        self._stack.callback(function)
