"""A target for vLLM's `UMBPStoreConnector` in its embedded mode. A dictionary takes the place of the library MORI."""

import importlib
import sys
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch

from kvledger_conformance.connectors import V1, needs
from kvledger_conformance.connectors.addresses import at
from kvledger_conformance.testing import Setup, target

needs.vllm((0, 36), "umbp")

RUNTIME = f"{V1}.umbp.runtime.embedded"
Ranges = Sequence[Sequence[int]]
"""For each key, one number for each piece of its object."""


class Client:
    """Takes the place of MORI's `UMBPClient`: the pool of one rank."""

    def __init__(self) -> None:
        self._objects: dict[str, Any] = {}

    def batch_exists(self, keys: Sequence[str]) -> list[bool]:
        return [key in self._objects for key in keys]

    def batch_put_ranges_from_ptr(
        self, keys: Sequence[str], totals: Sequence[int], addresses: Ranges, sizes: Ranges, offsets: Ranges
    ) -> list[bool]:
        for key, total, *pieces in zip(keys, totals, addresses, sizes, offsets, strict=True):
            data = torch.zeros(total, dtype=torch.uint8)
            for address, size, offset in zip(*pieces, strict=True):
                data[offset : offset + size] = at(address, size)
            self._objects.setdefault(key, data)
        return [True] * len(keys)

    def batch_get_ranges_into_ptr(
        self, keys: Sequence[str], addresses: Ranges, sizes: Ranges, offsets: Ranges
    ) -> list[bool]:
        found = [self._objects.get(key) for key in keys]
        for data, *pieces in zip(found, addresses, sizes, offsets, strict=True):
            if data is not None:
                for address, size, offset in zip(*pieces, strict=True):
                    at(address, size).copy_(data[offset : offset + size])
        return [data is not None for data in found]

    def clear(self) -> bool:
        self._objects.clear()
        return True

    def flush(self, *_: Any) -> bool:
        return True

    register_memory = deregister_memory = flush


@target(f"{V1}.umbp:UMBPStoreConnector")
def umbp(setup: Setup) -> dict[str, Any]:
    runtime = importlib.import_module(RUNTIME)
    pools: list[Client] = []

    def connect(_config: Any) -> Client:
        pools.append(Client())
        return pools[-1]

    class OnGpu(runtime._MoriWorkerHandle):  # type: ignore[misc,name-defined]  # noqa: SLF001
        def register_buffers(self, caches: Any) -> None:
            super().register_buffers(caches)
            self._gpu_devices.add(0)  # a save waits for the forward pass only on these devices

    library = SimpleNamespace(UMBPClient=connect, UMBPConfig=mock.Mock, MemoryLocationType=mock.Mock())
    for name in ("mori", "mori.cpp"):
        _stand_in(setup, name, library)
    setup.patch(runtime, "_MoriWorkerHandle", OnGpu)
    setup.intercept(Client, "batch_put_ranges_from_ptr", "put", failure=False, per_key=True)
    setup.intercept(Client, "batch_get_ranges_into_ptr", "get", failure=False, per_key=True)
    setup.intercept(Client, "batch_exists", "exists", failure=False, per_key=True)
    setup.follow_clock(RUNTIME)
    setup.lose = lambda: [pool.clear() for pool in pools]
    return {"lookup_dir": str(setup.folder), "capacity_bytes": 1 << 20}


def _stand_in(setup: Setup, name: str, module: Any) -> None:
    """Replace one module. `mock.patch.dict` would also forget all that is imported meanwhile."""
    before = sys.modules.get(name)
    sys.modules[name] = module
    setup.replaced.append(name)
    setup.at_end(lambda: sys.modules.pop(name) if before is None else sys.modules.update({name: before}))
