"""Stand-ins for torch's streams and events, so that a connector written for a GPU runs on the suite's CPU tensors.

The compute stream is the rank's `Stream`. Work on any other stream is done at once, by the thread that asks for it.
"""

import contextlib
import functools
import threading
from collections.abc import Iterator
from typing import Any, Self
from unittest import mock

import torch

from kvledger_conformance import stream
from kvledger_conformance.store.world import World


class CudaStream:
    """Takes the place of `torch.cuda.Stream`."""

    compute: stream.Stream | None = None
    """The rank's forwards, if this is the compute stream."""
    cuda_stream = 0

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        del args, kwargs
        self._entered: dict[int, contextlib.ExitStack] = {}

    def __enter__(self) -> Self:
        stack = self._entered.setdefault(threading.get_ident(), contextlib.ExitStack())
        stack.enter_context(stream.on(self.compute))
        return self

    def __exit__(self, *_error: object) -> None:
        self._entered[threading.get_ident()].close()

    @staticmethod
    def priority_range() -> tuple[int, int]:
        return 0, 0

    def record_event(self, event: stream.Event | None = None) -> stream.Event:
        event = event or stream.Event()
        event.record(self)
        return event

    def wait_event(self, event: stream.Event) -> None:
        event.synchronize()

    def wait_stream(self, other: "CudaStream") -> None:
        other.synchronize()

    def synchronize(self) -> None:
        self.record_event().synchronize()

    def query(self) -> bool:
        return self.record_event().query()


def _current_stream(*_device: Any, **_named: Any) -> CudaStream:
    found = CudaStream()
    found.compute = stream.current()
    return found


def _on_stream(chosen: CudaStream | None) -> contextlib.AbstractContextManager[None]:
    return stream.on(stream.current() if chosen is None else chosen.compute)


def _synchronize(world: World, *_device: Any, **_named: Any) -> None:
    """Wait for the caller's whole device, from any thread and on any stream."""
    device = CudaStream()
    device.compute = world.streams.get(world.caller(), stream.current())
    device.synchronize()


def _nothing(*_device: Any) -> None:
    """There is one device."""


@contextlib.contextmanager
def installed(world: World | None = None) -> Iterator[None]:
    """Inside the block, all threads get the stand-ins from torch."""
    classes: dict[str, Any] = {"Stream": CudaStream, "Event": stream.Event}
    synchronize = functools.partial(_synchronize, world or World())
    functions: dict[str, Any] = {"current_stream": _current_stream, "synchronize": synchronize}
    with (
        mock.patch.multiple(torch, **classes),
        mock.patch.multiple(torch.cuda, **classes, **functions, stream=_on_stream, set_device=_nothing),
        mock.patch.multiple(torch.accelerator, **functions, set_device_index=_nothing),
    ):
        yield
