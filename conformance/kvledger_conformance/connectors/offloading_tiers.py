"""A target for vLLM's `OffloadingConnector` with `TieringOffloadingSpec`: CPU memory, and behind it a file system.

A thread with torch takes the place of the GPU's copy engine. The worker, the shared memory and both tiers are real.
"""

import importlib
import uuid
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import numpy as np

from kvledger_conformance import stream
from kvledger_conformance.connectors import V1, needs
from kvledger_conformance.connectors.addresses import at
from kvledger_conformance.testing import Setup, target

needs.vllm((0, 36), "offloading-tiers")

OFFLOAD = "vllm.v1.kv_offload"
CHUNKS = 64
"""Blocks that the CPU tier holds. Each takes a page of memory."""


class _Copy:
    """Takes the place of a `CopyStream`: one transfer, behind the earlier ones in its direction."""

    def __init__(self, thread: ThreadPoolExecutor) -> None:
        self._thread, self._forwards = thread, stream.Event()
        self._copy: Future[None] = Future()

    def wait_for_compute(self) -> None:
        self._forwards = stream.recorded()

    def wait_for(self, _previous: "_Copy") -> None:
        """One thread makes all copies of a direction, in order."""

    def submit(self, batch: Any, count: int) -> None:
        pieces = zip(*(x[:count].tolist() for x in (batch.src_ptrs, batch.dst_ptrs, batch.sizes)), strict=True)
        self._copy = self._thread.submit(self._run, list(pieces))

    def _run(self, pieces: list[tuple[int, ...]]) -> None:
        self._forwards.synchronize()
        for source, destination, size in pieces:
            at(destination, size).copy_(at(source, size))

    def done(self) -> bool:
        if not self._copy.done():
            return False
        self.synchronize()
        return True

    def synchronize(self) -> None:
        self._forwards.synchronize()
        if error := self._copy.exception(stream.HOLD_TIMEOUT_S):
            raise RuntimeError("the copy failed") from error  # as a device reports it

    make_compute_wait = synchronize  # the host waits in place of the next forward pass, which gives the same order

    def elapsed_seconds(self) -> None:
        return None


class _CopyEngine:
    """Takes the place of a `CopyEngine`: the copies of one rank in one direction."""

    def __init__(self, *, device_to_cpu: bool, **_: Any) -> None:
        self.device_to_cpu = device_to_cpu
        self._thread = ThreadPoolExecutor(1, "copy-engine")

    def new_stream(self) -> _Copy:
        return _Copy(self._thread)

    def new_batch(self, count: int) -> Any:
        return _module("cpu.engines.base").CopyBatch(*np.empty((3, count), dtype=np.uint64))

    def close(self) -> None:
        self._thread.shutdown()


def _module(name: str) -> Any:
    return importlib.import_module(f"{OFFLOAD}.{name}")


def _displace(tier: Any) -> None:
    """Other traffic evicts every idle block from the CPU tier. No scenario is long enough to do so."""
    base = _module("base")
    keys = [base.make_offload_key(uuid.uuid4().bytes, 0) for _ in range(CHUNKS)]
    context, trigger = base.ReqContext(req_id="other traffic"), base.StoreTrigger.ON_COMPUTE
    cache = _module("cpu.manager").CPUOffloadingManager
    if granted := cache.prepare_store(tier, keys, context, trigger=trigger):
        cache.complete_store(tier, granted.keys_to_store, context, trigger=trigger, success=False)


@target(f"{V1}.offloading_connector:OffloadingConnector")
def offloading_tiers(setup: Setup) -> dict[str, Any]:
    """The CPU tier is emptied before each request, so that hits come from the files."""
    platforms, spec, files = _module("cpu.platforms.factory"), _module("tiering.spec"), _module("tiering.fs.manager")

    class Device(platforms.DeviceRuntime):  # type: ignore[misc,name-defined]
        capabilities = _module("cpu.platforms.base").RuntimeCapabilities(cpu_offload=True, shared_region=True)
        create_copy_engine = _CopyEngine

    class Tiers(spec.TieringOffloadingManager):  # type: ignore[misc,name-defined]
        def on_new_request(self, *arguments: Any, **named: Any) -> Any:
            _displace(self.primary_tier)
            return super().on_new_request(*arguments, **named)

    def lose() -> None:
        for file in list(setup.folder.rglob("*.bin")):
            file.unlink()

    setup.patch(platforms, "UnsupportedRuntime", Device)
    setup.patch(spec, "TieringOffloadingManager", Tiers)
    setup.patch(spec, "_reject_workers_across_nodes", lambda: None)  # a collective call of the ranks
    # vLLM's CPU build may have this extension from an older release. vLLM then does the same in Python.
    setup.patch(_module("tiering.fs.io"), "_HAS_FSIO_C", False)
    setup.intercept(files, "batch_store_block", "put")
    setup.intercept(files, "batch_load_block", "get")
    setup.intercept(
        files.FsAsyncLookupManager, "batch_lookup", "exists", failure=lambda _, keys, __: [False] * len(keys)
    )
    setup.lose = lose
    tier = {"type": "fs", "root_dir": str(setup.folder), "n_read_threads": 2, "n_write_threads": 2}
    return {"spec_name": "TieringOffloadingSpec", "cpu_bytes_to_use": CHUNKS * 4096, "secondary_tiers": [tier]}
