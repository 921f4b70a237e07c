"""The two connectors, configured alike: the same store, the same file of Mooncake's settings, each one's own defaults."""

import contextlib
import itertools
import json
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from bench.harness import IN_TREE, KVLEDGER
from kvledger.mooncake.embedded import EmbeddedStore, running_embedded
from kvledger_conformance.engine import compat

os.environ.setdefault("VLLM_ALLOW_LONG_MAX_MODEL_LEN", "1")  # the tiny model's own limit is not measured here

NO_STORE = "127.0.0.1:1"
"""An address for engines that never ask the store."""
_numbers = itertools.count(1)
CONNECTORS = {
    IN_TREE: (f"{compat.IN_TREE}.connector", "MooncakeStoreConnector"),
    KVLEDGER: ("kvledger.connector", "MooncakeLedgerConnector"),
}
"""Module and class of each side."""


def extra_config(side: str, **common: Any) -> dict[str, Any]:
    """`kv_connector_extra_config`: what both are given, and a port of its own for each in-tree engine."""
    own = {"lookup_rpc_port": next(_numbers)} if side == IN_TREE else {}
    return {**own, **common}


@contextlib.contextmanager
def on_store(address: str = NO_STORE) -> Iterator[None]:
    """Connectors that are made inside the block, also in child processes, use the store at `address`."""
    settings = {
        "metadata_server": "P2PHANDSHAKE",
        "master_server_address": address,
        "protocol": "tcp",
        "device_name": "",
        "mode": "standalone-store",
        "global_segment_size": 0,
        "local_buffer_size": "64MB",
    }
    with tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as folder:
        path = Path(folder, "mooncake.json")
        path.write_text(json.dumps(settings))
        paths = {"MOONCAKE_CONFIG_PATH": str(path), "VLLM_RPC_BASE_PATH": folder}
        with mock.patch.dict(os.environ, paths, VLLM_HOST_IP="127.0.0.1", HF_HUB_OFFLINE="1"):
            yield


@contextlib.contextmanager
def on_new_store(size: int) -> Iterator[EmbeddedStore]:
    """The same with an empty store of `size` bytes, whose memory belongs to another process."""
    with (
        tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as folder,
        running_embedded(folder, size) as store,
        on_store(store.master_address),
    ):
        yield store
