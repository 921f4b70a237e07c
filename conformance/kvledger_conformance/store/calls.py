"""Calls of a store that is not Mooncake. A target names them, and the suite can then hold them or make them fail."""

import asyncio
import functools
import inspect
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from kvledger_conformance.store.transfer import ScriptedError, Transfer
from kvledger_conformance.store.world import World

OPERATIONS = ("put", "get", "exists", "close")
FAULTS = ("code", "raise", "raise_after")
"""The kinds of fault that any store has. Each becomes the failure that the target names."""


class StoreFailedError(ScriptedError, OSError):
    """What a call raises if its target names no other failure."""


@dataclass(frozen=True)
class StoreCall:
    """One function of a store's client; see `Setup.intercept`."""

    world: World
    operation: str
    failure: Any
    per_key: bool
    is_method: bool

    def around(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """The function with the suite's gates and faults."""

        def call(*args: Any, **kwargs: Any) -> Any:
            transfer = self._begin(args)
            try:
                self.world.wait_at(transfer, "before")
                wanted = self._wanted(transfer, args, kwargs)
                answer = None if wanted is None else function(*wanted[0], **wanted[1])
                self.world.wait_at(transfer, "after")
                return self._answer(transfer, answer, args, kwargs)
            finally:
                self.world.end(transfer)

        async def coroutine(*args: Any, **kwargs: Any) -> Any:
            transfer = self._begin(args)
            try:
                await asyncio.to_thread(self.world.wait_at, transfer, "before")
                wanted = self._wanted(transfer, args, kwargs)
                answer = None if wanted is None else await function(*wanted[0], **wanted[1])
                await asyncio.to_thread(self.world.wait_at, transfer, "after")
                return self._answer(transfer, answer, args, kwargs)
            finally:
                self.world.end(transfer)

        return functools.wraps(function)(coroutine if inspect.iscoroutinefunction(function) else call)

    def _begin(self, args: Any) -> Transfer:
        world = self.world
        client = world.caller().replace(
            "lookup", "rank0"
        )  # scripts name ranks, so the scheduler's calls count as rank 0's
        handle = args[0] if self.is_method else None
        closes = (t for t in world.transfers if t.operation == "close" and t.client == client and not t.in_call)
        if self.operation == "close":
            world.closed_handles += 1
        elif any(close.notes["handle"] is handle for close in closes):
            world.closed_calls.append(f"{client}: {self.operation}")
        transfer = world.begin(client, self.operation, [], [])
        transfer.notes["handle"] = handle
        return transfer

    def _wanted(self, transfer: Transfer, args: Any, kwargs: Any) -> tuple[Any, Any] | None:
        """The arguments with which the store itself is called; None if it is not called."""
        fault, keys = transfer.fault, _batch(args, kwargs) if self.per_key else []
        transfer.keys = list(map(str, keys))
        if fault is None or fault.kind == "raise_after":
            return args, kwargs
        if not self._fails_in_part(transfer):
            return None

        def rest(value: Any) -> Any:
            is_per_key = isinstance(value, (list, tuple)) and len(value) == len(keys)
            return [one for i, one in enumerate(value) if not fault.spares(i)] if is_per_key else value

        return list(map(rest, args)), {name: rest(value) for name, value in kwargs.items()}

    def _fails_in_part(self, transfer: Transfer) -> bool:
        fault = transfer.fault
        if fault is None or fault.kind != "code":
            return False
        return not all(map(fault.spares, range(len(transfer.keys))))

    def _answer(self, transfer: Transfer, answer: Any, args: Any, kwargs: Any) -> Any:
        fault = transfer.fault
        if fault is None:
            return answer
        if self._fails_in_part(transfer):
            rest = iter(answer)
            return [self.failure if fault.spares(i) else next(rest) for i in range(len(transfer.keys))]
        if self.per_key:
            return [self.failure] * len(transfer.keys)
        if isinstance(self.failure, BaseException):
            raise self.failure.with_traceback(None)
        return self.failure(*args, **kwargs) if callable(self.failure) else self.failure


def _batch(args: Any, kwargs: Any) -> list[Any]:
    """The first list among a call's arguments."""
    return list(next((value for value in (*args, *kwargs.values()) if isinstance(value, (list, tuple))), ()))
