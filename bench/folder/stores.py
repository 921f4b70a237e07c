"""Local stores with a folder, with Mooncake's SSD tier, or with memory alone, and the tiers of vLLM's offloading."""

import contextlib
import os
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from bench.connectors import STORE_BYTES, Deployment
from bench.stores import offloading_settings
from kvledger.local_store.attachment import ensure_local_store
from kvledger.settings.loading import load_settings

SMALL_STORE_BYTES = 1 << 30


@contextlib.contextmanager
def local_store(memory_bytes: int = STORE_BYTES, **settings: Any) -> Iterator[Deployment]:
    """The store and its engines get the same settings."""
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        values = {"embedded_dir": folder, "global_segment_size": memory_bytes, **settings}
        store = ensure_local_store(load_settings(values, os.environ))
        offline = partial(mock.patch.dict, os.environ, VLLM_HOST_IP="127.0.0.1", HF_HUB_OFFLINE="1")
        try:
            yield Deployment(
                store.master_address, store.metrics_port, [store.info.pid, store.info.master_pid], offline, values
            )
        finally:
            store.stop()


def with_folder(disk: Path, memory_bytes: int = STORE_BYTES) -> contextlib.AbstractContextManager[Deployment]:
    return local_store(memory_bytes, disk_dir=str(disk))


def with_offloading(disk: Path, memory_bytes: int) -> contextlib.AbstractContextManager[Deployment]:
    """vLLM's offloading has no master, and no other process."""
    return contextlib.nullcontext(
        Deployment("", 0, [], contextlib.nullcontext, offloading_settings(memory_bytes, disk))
    )


@contextlib.contextmanager
def with_ssd_tier(disk: Path, memory_bytes: int = STORE_BYTES) -> Iterator[Deployment]:
    """The SSD tier as kvledger 0.3.0 ran it for `disk_dir`, with the same buffer for hits."""
    disk.mkdir(exist_ok=True)
    variables = {
        "MOONCAKE_OFFLOAD_FILE_STORAGE_PATH": str(disk),
        "MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES": str(STORE_BYTES // 8),
    }
    with contextlib.ExitStack() as stack:
        with mock.patch.dict(os.environ, variables):  # the other side's store must not see them
            deployment = stack.enter_context(local_store(memory_bytes, enable_offload=True))
        environment = partial(_with_variables, deployment, variables)
        yield replace(deployment, environment=environment)


@contextlib.contextmanager
def _with_variables(deployment: Deployment, variables: dict[str, str]) -> Iterator[None]:
    with deployment.environment(), mock.patch.dict(os.environ, variables):
        yield
