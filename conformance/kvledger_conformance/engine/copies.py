"""Copies that a connector makes in KV memory with torch. What compiled code does with addresses is not seen.

A copy in one of the connector's threads is seen and held as a call of the store is. Every connector copies at the KV
memory, so the suite can delay a connector whose store it does not know.
A copy in a hook is work on the compute stream: it runs behind the forwards that were launched before it.
"""

import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from kvledger_conformance import stream
from kvledger_conformance.store.transfer import Segments
from kvledger_conformance.store.world import World

INDEXED = ("index_select", "index_copy", "index_copy_", "index_fill_", "index_add_")
"""Operations (tensor, dimension, index, …) that touch only the rows that they are given."""
SUBSCRIPTED = ("index", "index_put_", "_index_put_impl_")
"""Operations (tensor, indices, …) of `tensor[indices]`."""
GATHERED = ("gather", "scatter_")
OWN_THREADS = "conformance-"
"""How the names of the suite's own threads begin."""
_worlds: list[World] = []
"""Of the engines that exist now. A thread may outlive its engine, and copy for the next one."""


class Copies(TorchDispatchMode):  # type: ignore[misc]  # mypy does not follow torch
    """Looks at every torch operation of one thread, and lets the world decide when one on KV memory runs."""

    def __init__(self, *, in_hook: bool = False) -> None:
        super().__init__()
        self._in_hook = in_hook

    def __torch_dispatch__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        del types
        named = dict(kwargs or {})

        def run() -> Any:
            return func(*args, **named)

        for world in tuple(_worlds):
            touched = self._touched(world, func, args, named)
            if touched is not None and not self._in_hook:
                return world.copy(*touched, run)
            if touched is not None and (compute := stream.current()):
                compute.run_to(compute.launched)
        return run()

    def _touched(
        self, world: World, func: Any, args: Sequence[Any], named: Mapping[str, Any]
    ) -> tuple[str, str, Segments] | None:
        """Whose KV memory an operation writes, or else reads, and where."""
        name = func.overloadpacket.__name__
        if func.is_view or name == "set_" or name.startswith("new_") or name.endswith("_like"):
            return None
        found: dict[tuple[str, str], Segments] = {}
        for place, argument in enumerate(func._schema.arguments):  # noqa: SLF001 - torch has no public way to ask
            value = args[place] if place < len(args) else named.get(argument.name)
            writes = argument.alias_info is not None and argument.alias_info.is_write
            for tensor in value if isinstance(value, (list, tuple)) else (value,):
                has_bytes = isinstance(tensor, torch.Tensor) and tensor.numel()
                client = world.owner_of(tensor.data_ptr()) if has_bytes else None
                if client is not None:
                    pieces = _segments(tensor, name if place == 0 else "", args)
                    found.setdefault(("copy_in" if writes else "copy_out", client), []).extend(pieces)
        if not found:
            return None
        operation, client = min(found)
        return client, operation, found[operation, client]


def _segments(tensor: torch.Tensor, operation: str, args: Sequence[Any]) -> Segments:
    """(address, size) of the elements that an operation touches. The gaps of a strided view are left out."""
    if tensor.is_contiguous() and operation not in (*INDEXED, *SUBSCRIPTED, *GATHERED):
        return [(tensor.data_ptr(), tensor.nbytes)]
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    places = torch.arange(last + 1).as_strided(tensor.shape, tensor.stride())
    if operation in INDEXED:
        places = places.index_select(args[1], args[2])
    elif operation in SUBSCRIPTED:
        places = torch.ops.aten.index(places, args[1])
    elif operation in GATHERED:
        places = places.gather(args[1], args[2])
    ordered, item = np.unique(places.numpy()), tensor.element_size()
    runs = np.split(ordered, np.flatnonzero(np.diff(ordered) > 1) + 1)
    return [(tensor.data_ptr() + int(run[0]) * item, len(run) * item) for run in runs if len(run)]


@contextmanager
def watched(world: World) -> Iterator[None]:
    """Threads that are started inside the block are watched for as long as they live."""

    def begin(*_event: Any) -> None:
        """The first thing that a new thread does; then it is profiled no more."""
        sys.setprofile(None)
        if not threading.current_thread().name.startswith(OWN_THREADS):
            Copies().__enter__()

    def start(thread: threading.Thread, start: Callable[[threading.Thread], None] = threading.Thread.start) -> None:
        world.adopt(thread)
        start(thread)

    before = threading.getprofile()
    threading.setprofile(begin)
    _worlds.append(world)
    try:
        with mock.patch.object(threading.Thread, "start", start):
            yield
    finally:
        _worlds[:] = [one for one in _worlds if one is not world]
        threading.setprofile(before)
