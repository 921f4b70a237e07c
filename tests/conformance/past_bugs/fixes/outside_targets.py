"""Targets for LMCache and PegaFlow, and what their cases share."""

import contextlib
import dataclasses
import importlib
import inspect
import itertools
import os
import pickle
import queue
import sys
import textwrap
import threading
from types import SimpleNamespace

from tests.conformance.environments import LMCACHE_IMPORTS

LMCACHE = ("lmcache==0.5.7.post1", *LMCACHE_IMPORTS)
PEGAFLOW = ("pegaflow-llm==0.25.1",)


def lmcache():
    """The shipped target for LMCache, with a way to empty its store."""
    base = importlib.import_module("kvledger_conformance.connectors.lmcache").in_memory

    def prepare(setup):
        setup.lose = empty_lmcache
        return base.prepare(setup)

    return dataclasses.replace(base, prepare=prepare)


def lmcache_adapter():
    """The module with LMCache's logic for vLLM."""
    os.environ["LMCACHE_TRACK_USAGE"] = "false"  # before its first import
    return importlib.import_module("lmcache.inprocess.integration.vllm.vllm_v1_adapter")


def empty_lmcache():
    """Remove all chunks, also those that a lookup has pinned."""
    engines = importlib.import_module("lmcache.inprocess.v1.cache_engine").LMCacheEngineBuilder
    backend = engines.get("vllm-instance").storage_manager.storage_backends["LocalCPUBackend"]
    for key in backend.get_keys():
        backend.remove(key)


class _LoadState:
    """The shared memory in which PegaFlow's server marks a load as done."""

    named = {}  # noqa: RUF012

    def __init__(self):
        self.state = 0
        self.named[self.shm_name()] = self

    def shm_name(self):
        return str(id(self))

    def get_state(self):
        return self.state

    def is_ready(self):
        return self.state != 0


class _Server:
    """PegaFlow's server, which needs a GPU, as a dictionary. A lease keeps the blocks that a query has found."""

    def __init__(self):
        self.tensors, self.layers, self.blocks, self.leases = [], {}, {}, {}
        self.numbers, self.loads = itertools.count(), {}

    def share(self, tensor):
        self.tensors.append(tensor)
        return len(self.tensors) - 1

    def empty(self):
        self.blocks.clear()
        self.leases.clear()

    def register_context_batch(self, _instance, _space, rank, _pp, _tp, _world, _device, names, handles, *_, **__):
        self.loads[rank] = queue.SimpleQueue()
        threading.Thread(target=self._serve, args=(rank,), daemon=True).start()
        for name, handle in zip(names, handles, strict=True):
            self.layers[rank, name] = self.tensors[pickle.loads(handle)]
        return True, ""

    def save(self, _instance, rank, _pp, _device, saves):
        for layer, numbers, hashes in saves:
            for number, key in zip(numbers, hashes, strict=True):
                content = self.layers[rank, layer][number].clone()
                self.blocks.setdefault(key, {}).setdefault((rank, layer), content)
        return True, ""

    def query_prefetch(self, _instance, hashes, **_):
        blocks = (self.blocks.get(key, {}) for key in hashes)
        found = list(itertools.takewhile(lambda parts: len(parts) == len(self.layers), blocks))
        lease = b"%d" % next(self.numbers) if found else b""
        if found:
            self.leases[lease] = found
        return SimpleNamespace(num_hit_blocks=len(found), lease=lease)

    def load(self, _instance, rank, _device, state, groups, loads):
        if any(lease not in self.leases for lease, _ in loads):
            return False, "no such lease"
        pairs = [pair for lease, (numbers,) in loads for pair in zip(self.leases[lease], numbers, strict=True)]
        self.loads[rank].put((groups[0], pairs, _LoadState.named.pop(state)))
        return True, ""

    def _serve(self, rank):
        for layers, pairs, state in iter(self.loads[rank].get, None):
            state.state = 1 if self.copy_in(rank, layers, pairs) else -1

    def copy_in(self, rank, layers, pairs):
        for (parts, number), layer in itertools.product(pairs, layers):
            if number is not None:
                self.layers[rank, layer][number].copy_(parts[rank, layer])
        return True

    def stop(self):
        for loads in self.loads.values():
            loads.put(None)

    def release(self, *_):
        return True, ""

    unregister_context = start_session_watcher = health = release


def pegaflow():
    """PegaFlow's connector, with a stand-in for its server."""
    from kvledger_conformance.testing import require, target

    @target("pegaflow.connector:PegaKVConnector")
    def prepare(setup):
        require(not setup.shape.windows and not setup.shape.latent, "the stand-in has one cache group, and no MLA")
        facade, worker, shards = (
            importlib.import_module(f"pegaflow.connector{name}") for name in ("", ".worker", ".tp_shards")
        )
        server, context = _Server(), facade.ConnectorContext
        setup.at_end(server.stop)
        setup.lose = server.empty
        setup.intercept(server, "save", "put", failure=(False, "the save failed"))
        setup.intercept(server, "copy_in", "get", failure=False)
        setup.intercept(server, "query_prefetch", "exists")
        setup.patch(facade, "EngineRpcClient", lambda _address: server)
        setup.patch(facade, "ConnectorContext", lambda **fields: context(**fields | {"device_id": 0}))
        setup.patch(worker, "CudaIPCWrapper", server.share)
        setup.patch(worker, "PyLoadState", _LoadState)
        setup.patch(shards, "QueryReady", SimpleNamespace)
        return {}

    return prepare


def rewrite_all(setup, owner, name, changes):
    """As `rewrite`, for several places in one method."""
    function = inspect.unwrap(getattr(owner, name))
    source = textwrap.dedent(inspect.getsource(function))
    for old, new in changes.items():
        if source.count(old) != 1:
            raise ValueError(f"{name} has {old!r} {source.count(old)} times; adapt the case to this release")
        source = source.replace(old, new)
    module, made = sys.modules[function.__module__], {}
    exec(compile(source, module.__file__, "exec"), vars(module), made)
    setup.patch(owner, name, made[name])


@contextlib.contextmanager
def unchecked(target):
    """A driver that stops only if the engine does, so that a case can look at the symptom itself."""
    from kvledger_conformance.engine.compat import Shape
    from kvledger_conformance.properties import PROPERTIES
    from kvledger_conformance.suite.driver import driving

    with driving(target, Shape(reuse_ids="never"), past=frozenset(PROPERTIES) - {"engine-alive"}) as driver:
        yield driver


def serve(driver, name, blocks, tokens=1):
    """Run a request to its end."""
    driver.do("add", name=name, blocks=blocks, tail=1, tokens=tokens)
    driver.do("finish")


def answer_is_wrong(driver, name):
    """Whether a request has got other tokens than an engine without a connector gives."""
    from kvledger_conformance.engine import oracle

    request = driver.engine.requests[name]
    right = oracle.right_output(list(request.prompt_token_ids), request.max_tokens, driver.engine.weights)
    return list(request.output_token_ids) != right


def raises(driver, action, words):
    """Whether the action ends the engine with an error that has these words."""
    from kvledger_conformance.properties import Violation

    try:
        driver.do(action)
    except Violation as violation:
        if words not in str(violation.__cause__):
            raise
        return True
    return False
