"""The connectors, and the stores on which they are measured."""

import contextlib
import itertools
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from bench.harness import EMPTY, IN_TREE, KVLEDGER, OFFLOADING
from bench.stores import LONG_QUEUE, MOONCAKE_EVICTION, mooncake_variables
from harness.cluster import Cluster, running_cluster
from kvledger.local_store.attachment import LocalStore, running_local_store
from kvledger_conformance.engine import compat

os.environ.setdefault("VLLM_ALLOW_LONG_MAX_MODEL_LEN", "1")  # the tiny model's own limit is not measured here

NO_STORE = "127.0.0.1:1"
"""An address for engines that never ask the store."""
STORE_BYTES = 4 << 30
"""The default of both connectors."""
_numbers = itertools.count(1)
CONNECTORS = {
    IN_TREE: (f"{compat.IN_TREE}.connector", "MooncakeStoreConnector"),
    KVLEDGER: ("kvledger.connector", "MooncakeLedgerConnector"),
    OFFLOADING: ("vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector", "OffloadingConnector"),
    EMPTY: ("bench.replay.empty", "EmptyConnector"),
}
"""Module and class of each side."""


def extra_config(side: str, **common: Any) -> dict[str, Any]:
    """`kv_connector_extra_config`: what both are given, and a port of its own for each in-tree engine."""
    own = {"lookup_rpc_port": next(_numbers)} if side == IN_TREE else {}
    return {**own, **common}


def eviction_flags(side: str) -> Sequence[str]:
    """For a master that serves only this side. kvledger's lower watermark would leave the in-tree connector less room."""
    return MOONCAKE_EVICTION if side == IN_TREE else ()


@contextlib.contextmanager
def on_store(address: str = NO_STORE, **other: Any) -> Iterator[None]:
    """Connectors that are made inside the block, also in child processes, use the store at `address`."""
    with tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as folder:
        paths = mooncake_variables(Path(folder), address, **other)
        with mock.patch.dict(os.environ, paths, VLLM_HOST_IP="127.0.0.1", HF_HUB_OFFLINE="1"):
            yield


@contextlib.contextmanager
def on_new_store(size: int) -> Iterator[LocalStore]:
    """The same with an empty store of `size` bytes, whose memory belongs to another process."""
    with (
        tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as folder,
        running_local_store(folder, size) as store,
        on_store(store.master_address),
    ):
        yield store


@dataclass(frozen=True, slots=True)
class Deployment:
    """A running store. An engine that is made inside `environment`, with `settings`, uses it."""

    master_address: str
    metrics_port: int
    pids: list[int]
    environment: Callable[[], contextlib.AbstractContextManager[Any]]
    settings: dict[str, Any] = field(default_factory=dict)


@contextlib.contextmanager
def by_default(side: str, size: int | None = None) -> Iterator[Deployment]:
    """kvledger uses its local store. The in-tree connector needs a master, and keeps the memory in its rank."""
    size = size or STORE_BYTES
    if side == KVLEDGER:
        with tempfile.TemporaryDirectory(prefix="bench-") as folder, running_local_store(folder, size) as store:
            offline = partial(mock.patch.dict, os.environ, VLLM_HOST_IP="127.0.0.1", HF_HUB_OFFLINE="1")
            yield Deployment(
                store.master_address,
                store.metrics_port,
                [store.info.pid, store.info.master_pid],
                offline,
                {"embedded_dir": folder},
            )
        return
    # `serving` freezes an engine while the others run, and the master must not forget that engine's memory meanwhile.
    with new_cluster(owners=0, master_flags=[*eviction_flags(side), "--client_ttl=600"]) as cluster:
        in_rank = partial(on_store, cluster.master_address, mode="embedded", global_segment_size=size)
        yield Deployment(cluster.master_address, cluster.metrics_port, cluster.pids, in_rank)


@contextlib.contextmanager
def remote(side: str) -> Iterator[Deployment]:
    """The memory belongs to another process, and every byte crosses loopback TCP."""
    with new_cluster(owners=1, master_flags=eviction_flags(side)) as cluster:
        yield Deployment(
            cluster.master_address, cluster.metrics_port, cluster.pids, partial(on_store, cluster.master_address)
        )


@contextlib.contextmanager
def new_cluster(owners: int, size: int = STORE_BYTES, master_flags: Sequence[str] = ()) -> Iterator[Cluster]:
    """A master, and so many processes that each own `size` bytes."""
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as folder,
        mock.patch.dict(os.environ, LONG_QUEUE),
        running_cluster(Path(folder), size, *master_flags, owners=owners) as cluster,
    ):
        yield cluster
