"""The settings of the other connectors' stores, and Mooncake's client with notes of what was stored."""

import contextlib
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

from harness.store_secret import store_secret

LONG_QUEUE = {"MC_TCP_MAX_QUEUED_TRANSFERS_PER_PEER": "65535"}
"""With Mooncake's default queue, the in-tree connector cannot load more than about 64 blocks of 32 layers over TCP."""
MOONCAKE_EVICTION = ("--eviction_high_watermark_ratio=0.9", "--eviction_ratio=0.05")
"""The defaults of `mooncake_master`. The harness starts a master with kvledger's flags, and later flags override those."""


def watermark_of(master_pid: int) -> float:
    """The fill level from which a master of the harness evicts."""
    command = Path(f"/proc/{master_pid}/cmdline").read_text()
    return float(re.findall(r"--eviction_high_watermark_ratio=([\d.]+)", command)[-1])


def mooncake_variables(folder: Path, address: str, **other: Any) -> dict[str, str]:
    """Write a connector's settings for the store at `address`. Returns the variables that lead a connector there."""
    settings = {
        "metadata_server": "P2PHANDSHAKE",
        "master_server_address": address,
        "protocol": "tcp",
        "device_name": "",
        "mode": "standalone-store",
        "global_segment_size": 0,
        "local_buffer_size": "64MB",
        **other,
    }
    path = folder / "mooncake.json"
    path.write_text(json.dumps(settings))
    return {
        "MOONCAKE_CONFIG_PATH": str(path),
        "VLLM_RPC_BASE_PATH": str(folder),
        "KVLEDGER_STORE_SECRET": store_secret(),
    }


def offloading_settings(memory_bytes: int, disk: Path | None) -> dict[str, Any]:
    """For vLLM's `OffloadingConnector` without a GPU."""
    return {
        "cpu_bytes_to_use": memory_bytes,
        "secondary_tiers": [{"type": "fs", "root_dir": str(disk)}] if disk else [],
        "spec_module_path": "bench.peers.offloading_on_cpu",
        "spec_name": "SpecOnCpu",
    }


def counted(real: Any, stored: set[str]) -> type:
    """Mooncake's client class, which notes the keys of what was stored."""

    def noting(name: str) -> Callable[..., Any]:
        def put(self: Any, keys: list[str], *arguments: Any) -> Any:
            answers = getattr(real, name)(self, keys, *arguments)
            stored.update(key for key, answer in zip(keys, answers, strict=True) if answer == 0)
            return answers

        return put

    return type("CountedStore", (real,), {name: noting(name) for name in dir(real) if name.startswith("batch_put")})


def installed(store_class: type) -> contextlib.AbstractContextManager[Any]:
    """Clients made inside the block are of this class."""
    return mock.patch("mooncake.store.MooncakeDistributedStore", store_class)
