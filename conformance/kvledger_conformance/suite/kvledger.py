"""kvledger as the suite drives it: on the harness's clock, its compute fence an event on the rank's stream."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any
from unittest import mock

from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.runtime.faults import Faults
from kvledger.worker.memory.one_pass import OnePass
from kvledger_conformance import stream


class StreamFence:
    """Everything launched before; on a CPU kvledger's own would be nothing, for there the forward has returned."""

    def __init__(self, _device: Any) -> None:
        self._event = stream.recorded()

    def wait(self, *_bound: float) -> None:
        """Until all of it has run."""
        self._event.synchronize()


class DrivenConnector(MooncakeLedgerConnector):
    """kvledger itself; `targets` gives it the parts of each engine."""


@contextmanager
def in_plain_sight() -> Iterator[None]:
    """Lets the suite see two things that it would miss.

    kvledger only logs an error in its hints, counters and lookups; here the error raises. And the suite can hold only copies
    that PyTorch makes, so blocks are copied as on a GPU. The project's `tests/formal/schedules` cover the copy loop of a CPU.
    """
    with mock.patch.object(Faults, "contained", nullcontext), mock.patch.object(OnePass, "reaches_blocks", new=False):
        yield


def drive(clock: Any) -> None:
    """The next engine's connectors measure time by `clock`."""
    # Scripts count and hold each call to the store, and the self-tests would make calls of their own.
    DrivenConnector.parts = Parts(clock=clock, record_fence=StreamFence, self_tests=False)  # type: ignore[arg-type]
