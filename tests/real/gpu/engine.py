"""The engine of `support/live.py`, with its KV cache on the CUDA device.

The suite's forward computes on the host. So a step downloads the blocks that it reads, and slow kernels write its results.
Those kernels still run when the step's output has left, as the kernels of a draft model do in vLLM.
"""

import contextlib
from unittest import mock

import torch

from harness.faulty_connector import WrappedParts
from kvledger.connector import MooncakeLedgerConnector
from kvledger_conformance.engine import compat
from tests.real.gpu import gates
from tests.support import live

SLOW_CYCLES = 30_000_000  # about 20 ms on a GPU


class DeviceConnector(MooncakeLedgerConnector):
    """kvledger with its own fences. It gets the engine's KV cache on the device."""

    parts = WrappedParts(connect_store=live.connect_faulty_store)

    def register_kv_caches(self, kv_caches):
        self.caches = {name: cache.to("cuda") for name, cache in kv_caches.items()}
        super().register_kv_caches(self.caches)


class DeviceEngine(live.LiveEngine):
    def __post_init__(self):
        super().__post_init__()
        self.gates = [gates.Gates(rank.connector.rank_side) for rank in self.ranks]
        self._streams = [torch.cuda.Stream() for _ in self.ranks]

    def hold_transfers(self):
        for of_rank in self.gates:
            of_rank.close()

    def release_transfers(self):
        """The held transfers go on behind all forwards. So a missing pin always shows."""
        torch.cuda.synchronize()
        for of_rank in self.gates:
            of_rank.open()
        for rank in self.ranks:
            self._await_transfers(rank)

    def overwrite(self, blocks):
        """Launch slow kernels that clear these blocks on each rank."""
        for rank in self.ranks:
            torch.cuda.set_stream(self._streams[rank.index])
            zeros = {name: torch.zeros_like(cache) for name, cache in rank.tensors.items()}
            _write_late(rank, zeros, blocks)

    def assert_stored_bytes(self):
        assert not (keys := self.poisoned()), f"the store has wrong KV under {keys}"

    def shutdown(self):
        self.release_transfers()
        torch.cuda.synchronize()
        super().shutdown()

    def _run_hooks(self, rank, flight):
        """The transfers get ahead of the forward if they can. So a missing fence always shows on the simulated device."""
        torch.cuda.set_stream(self._streams[rank.index])
        super()._run_hooks(rank, flight)
        if not self.gates[rank.index].closed:
            self._await_transfers(rank)

    def _await_transfers(self, rank):
        if not rank.connector.rank_side.wait_idle(gates.TIMEOUT_S):
            raise TimeoutError(f"rank {rank.index} still has jobs after {gates.TIMEOUT_S:g} s")

    def _launch_forward(self, rank, flight, attention):
        if not self.gates[rank.index].closed:  # a download waits for the device, and would hide a missing fence
            self._await_transfers(rank)
        _download(rank, {block for work in flight.works for table in work.tables for block in table})
        super()._launch_forward(rank, flight, attention)
        if flight.works:
            written = {block for work in flight.works for block in work.written(self.shape.block_size)}
            _write_late(rank, rank.tensors, written)


def _download(rank, blocks):
    for name, cache in rank.connector.caches.items():
        for block in blocks:
            rank.tensors[name][block].copy_(cache[block])


def _write_late(rank, on_host, blocks):
    uploaded = {name: cache.to("cuda") for name, cache in on_host.items()}  # first, because an upload waits
    torch.cuda._sleep(SLOW_CYCLES)
    for name, cache in rank.connector.caches.items():
        for block in blocks:
            cache[block].copy_(uploaded[name][block])


@contextlib.contextmanager
def installed():
    """`device_engine` works inside the block."""
    with (
        gates.installed(),
        mock.patch.object(live, "LiveEngine", DeviceEngine),
        mock.patch.object(compat, "cpu_worker", contextlib.nullcontext),  # it would replace CUDA's events
    ):
        yield


@contextlib.contextmanager
def device_engine(store, cache_prefix, **settings):
    """As `live_engine`. A step waits for its lookups, and for a device that the test holds."""
    patient = {"lookup_wait_s": 2.0, "stall_timeout_s": gates.TIMEOUT_S}
    with live.live_engine(store, cache_prefix=cache_prefix, connector=DeviceConnector, **patient, **settings) as engine:
        engine.late_forwards = False  # the device delays the forwards, and not the suite
        yield engine
