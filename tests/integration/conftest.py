"""A real store, and ranks and engines on it."""

import contextlib
import copy
import os
from collections.abc import Iterator

import pytest

from kvledger.keys import KeySpace
from kvledger.local_store.attachment import LocalStore, ensure_local_store, running_local_store
from kvledger.local_store.master import end_master, start_master
from kvledger.settings.loading import load_settings
from kvledger.tiers.disk.tier import DiskTier
from tests.support import clients
from tests.support.ranks import Rank


@pytest.fixture(scope="module")
def store(tmp_path_factory) -> Iterator[LocalStore]:
    with running_local_store(tmp_path_factory.mktemp("store"), 64 << 20) as running, clients.shared(running):
        yield running


@pytest.fixture
def keys(request) -> KeySpace:
    return KeySpace(namespace="ns", cache_prefix=request.node.name)


@pytest.fixture
def make_rank(store, keys):
    made: list[Rank] = []

    def make(keys: KeySpace = keys, **kwargs) -> Rank:
        made.append(Rank(store, keys, **kwargs))
        return made[-1]

    yield make
    for rank in made:
        rank.side.close()


@pytest.fixture
def engines(store, request):
    """Makes engines that share one key space (per test) and one store."""
    from tests.support.live import live_engine  # needs vLLM, and tests of a rank run without (scripts/gpu-check.sh)

    with contextlib.ExitStack() as stack:
        yield lambda **facts: stack.enter_context(live_engine(store, cache_prefix=request.node.name, **facts))


@pytest.fixture
def bare_master() -> Iterator[str]:
    """The address of a master without any memory owner."""
    master, rpc_port, _ = start_master()
    yield f"127.0.0.1:{rpc_port}"
    end_master(master)


@pytest.fixture
def folder(tmp_path) -> DiskTier:
    return DiskTier(tmp_path / "disk")


@pytest.fixture
def start_store(tmp_path, monkeypatch):
    """Starts or joins this test's local store, which the commands find, too. The store ends with the test."""
    monkeypatch.setenv("KVLEDGER_EMBEDDED_DIR", str(tmp_path / "store"))
    with contextlib.ExitStack() as stack:

        def start(role="engine", **values) -> LocalStore:
            store = ensure_local_store(load_settings({"global_segment_size": "16MiB", **values}, os.environ), role=role)
            stack.callback(store.stop)
            return store

        yield start


@pytest.fixture
def without_prefix_cache(monkeypatch):
    from kvledger_conformance.engine import compat

    def without_cache(shape):
        config = copy.copy(base_config(shape))
        config.cache_config = copy.copy(config.cache_config)
        config.cache_config.enable_prefix_caching = False
        return config

    base_config = compat._base_config
    monkeypatch.setattr(compat, "_base_config", without_cache)
