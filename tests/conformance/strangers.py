"""Small connectors as other authors might write them: right ones of several styles, and ones with a known bug."""

import threading
import zlib
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata

from kvledger_conformance.store.standin import MooncakeDistributedStore
from kvledger_conformance.testing import Setup, Target

Blocks = list[tuple[str, int]]


@dataclass
class Jobs(KVConnectorMetadata):  # type: ignore[misc]
    saves: Blocks = field(default_factory=list)
    loads: dict[str, Blocks] = field(default_factory=dict)
    preempts: bool = False
    ends: bool = False


class Nothing(KVConnectorBase_V1):  # type: ignore[misc]
    """Moves no byte."""

    def _nothing(self, *_: Any, **__: Any) -> None:
        pass

    start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = update_state_after_alloc = _nothing

    def get_num_new_matched_tokens(self, request, num_computed_tokens):
        return 0, False

    def build_connector_meta(self, scheduler_output):
        return Jobs()


class Crashes(Nothing):
    def build_connector_meta(self, scheduler_output):
        raise KeyError("crashed")


class Blocking(Nothing):
    """Right: saves and loads within its hooks, through copies of its own. Objects are the plain KV, in Mooncake."""

    def __init__(self, config, role, kv_cache_config):
        super().__init__(config, role, kv_cache_config)
        self.size, self.rank = config.cache_config.block_size, config.parallel_config.rank
        self.ranks = config.parallel_config.world_size
        self.store = MooncakeDistributedStore()
        self.jobs = Jobs()
        self.saves: Blocks = []
        self.requests: dict[str, Any] = {}
        self.tried: set[Any] = set()
        self.bad: set[int] = set()
        self.arrived: set[str] = set()

    # -- the store

    def has(self, key):
        try:
            return self.store.batch_is_exist([key]) == [1]
        except RuntimeError:
            return False

    def put(self, key, data):
        try:
            self.store.put(key, data)
        except (RuntimeError, TypeError):
            pass

    def get(self, key):
        try:
            return self.store.get(key)
        except RuntimeError:
            return b""

    def name(self, block_hash):
        return block_hash.hex()

    def pack(self, data):
        return data

    unpack = pack

    # -- the scheduler's side

    def bind_kv_cache_manager(self, manager):
        self.manager = manager

    def get_num_new_matched_tokens(self, request, num_computed_tokens):
        hits, self.first = 0, num_computed_tokens // self.size
        for one in (
            () if request in self.tried else request.block_hashes[self.first : (request.num_tokens - 1) // self.size]
        ):
            if not all(self.has(f"{self.name(one)}@{rank}") for rank in range(self.ranks)):
                break
            hits += 1
        return hits * self.size, hits > 0

    def update_state_after_alloc(self, request, blocks, num_external_tokens):
        self.requests[request.request_id] = request
        if num_external_tokens:
            self.tried.add(request)
            self.jobs.loads[request.request_id] = self.blocks(
                request, self.first, self.first + num_external_tokens // self.size
            )

    def blocks(self, request, first, end):
        table = self.manager.get_block_ids(request.request_id)[0]
        return list(zip(map(self.name, request.block_hashes[first:end]), table[first:end], strict=False))

    def build_connector_meta(self, scheduler_output):
        for name, count in scheduler_output.num_scheduled_tokens.items():
            done = self.requests[name].num_computed_tokens
            self.jobs.saves += self.blocks(self.requests[name], done // self.size, (done + count) // self.size)
        self.jobs.preempts, self.jobs.ends = (
            bool(scheduler_output.preempted_req_ids),
            bool(scheduler_output.finished_req_ids),
        )
        jobs, self.jobs = self.jobs, Jobs()
        return jobs

    # -- a rank's side

    def register_kv_caches(self, kv_caches):
        self.caches = list(kv_caches.values())

    def save(self, blocks):
        for name, block in blocks:
            data = torch.stack([cache[block] for cache in self.caches]).numpy().tobytes()
            self.put(f"{name}@{self.rank}", self.pack(data))

    def load(self, blocks):
        for name, block in blocks:
            data = self.unpack(self.get(f"{name}@{self.rank}"))
            if not data:
                self.bad.add(block)
                continue
            layers = torch.frombuffer(bytearray(data), dtype=torch.float32).view(-1, 1, *self.caches[0].shape[1:])
            for cache, layer in zip(self.caches, layers, strict=True):
                cache[[block]] = layer

    def start_load_kv(self, forward_context, **_):
        for request, blocks in self._get_connector_metadata().loads.items():
            self.load(blocks)
            self.arrived.add(request)

    def save_kv_layer(self, layer_name, kv_layer, attn_metadata, **_):
        if kv_layer is self.caches[-1]:  # a forward that raises does not get here
            self.saves = self._get_connector_metadata().saves

    def take_saves(self):
        saves, self.saves = self.saves, []
        return saves

    def wait_for_save(self):
        self.save(self.take_saves())

    def get_finished(self, finished_req_ids):
        arrived, self.arrived = self.arrived, set()
        return None, arrived

    def get_block_ids_with_load_errors(self):
        bad, self.bad = self.bad, set()
        return bad


class Header(Blocking):
    """Right: each object begins with 8 bytes of the connector's own."""

    def pack(self, data):
        return b"HEADER01" + data

    def unpack(self, data):
        return data[8:]


class Compresses(Blocking):
    """Right: neither a key nor an object shows what it stands for."""

    def name(self, block_hash):
        return str(zlib.crc32(block_hash))

    def pack(self, data):
        return zlib.compress(data)

    def unpack(self, data):
        return data and zlib.decompress(data)


class JoinsItsThread(Blocking):
    """Right: a thread saves behind the forward's event, and the hook waits for that thread."""

    def register_kv_caches(self, kv_caches):
        super().register_kv_caches(kv_caches)
        self.thread = ThreadPoolExecutor(1)

    def submit(self) -> Future[None]:
        event, saves = torch.cuda.current_stream().record_event(), self.take_saves()
        return self.thread.submit(lambda: event.synchronize() or self.save(saves))

    def wait_for_save(self):
        if self.saves:
            self.submit().result()

    def shutdown(self):
        if hasattr(self, "thread"):
            self.thread.shutdown()


class InDictionary(JoinsItsThread):
    """Right: saves in the background, into a store that the suite cannot see, and waits before a block is given away."""

    objects: ClassVar[dict[str, bytes]] = {}
    last: Future[None] | None = None

    def has(self, key):
        return key in self.objects

    def put(self, key, data):
        self.objects.setdefault(key, data)

    def get(self, key):
        return self.objects.get(key, b"")

    def wait_for_save(self):
        if self.saves:
            self.last = self.submit()

    def handle_preemptions(self, metadata):
        if self.last is not None and (metadata.preempts or metadata.ends):
            self.last.result()


class IgnoresPreemptions(InDictionary):
    """The bug of vLLM #52360: the blocks of a preempted request are reused while its save has yet to read them."""

    def handle_preemptions(self, metadata):
        if self.last is not None and metadata.ends and not self.preempted:
            self.last.result()
        self.preempted |= metadata.preempts

    preempted = False


class ForgetsItsEvent(InDictionary):
    """The bug of vLLM #46278: the thread that saves does not wait for the forward pass."""

    def submit(self):
        return self.thread.submit(self.save, self.take_saves())


class SynchronizesTheDevice(InDictionary):
    """Right: the thread that saves waits for the whole device, and needs no event."""

    def submit(self):
        saves = self.take_saves()
        return self.thread.submit(lambda: torch.cuda.synchronize() or self.save(saves))


class LoadsInItsStep(Blocking):
    """Right: loads before the forward pass, and reports the blocks that have failed with the same step."""

    def get_num_new_matched_tokens(self, request, num_computed_tokens):
        return super().get_num_new_matched_tokens(request, num_computed_tokens)[0], False

    def get_finished(self, finished_req_ids):
        return None, None

    def wait_for_save(self):
        saves = self.take_saves()
        if not self.bad:
            self.save(saves)


class ReportsAStepLate(LoadsInItsStep):
    """Reports the failed blocks of a synchronous load only with the next step."""

    earlier: frozenset[int] = frozenset()

    def get_block_ids_with_load_errors(self):
        earlier, self.earlier = self.earlier, frozenset(super().get_block_ids_with_load_errors())
        return set(earlier)


class StoresChunks(Blocking):
    """Right: needs blocks of 16 tokens, and offers only hits of whole chunks of 256 tokens."""

    def get_num_new_matched_tokens(self, request, num_computed_tokens):
        hit = super().get_num_new_matched_tokens(request, num_computed_tokens)[0]
        hit = max(0, (num_computed_tokens + hit) // 256 * 256 - num_computed_tokens) if self.size == 16 else 0
        return hit, hit > 0


class Client:
    """Of a store that is not Mooncake."""

    objects: ClassVar[dict[str, bytes]] = {}

    def has(self, key):
        return key in self.objects

    def put(self, key, data):
        self.objects.setdefault(key, data)

    def get(self, key):
        return self.objects.get(key, b"")

    def close(self):
        pass


class WithOwnStore(InDictionary):
    """Right: treats a call that fails as a miss."""

    def __init__(self, config, role, kv_cache_config):
        super().__init__(config, role, kv_cache_config)
        self.client = Client()

    def call(self, name, *arguments):
        try:
            return getattr(self.client, name)(*arguments)
        except OSError:
            return b""

    def has(self, key):
        return self.call("has", key)

    def put(self, key, data):
        self.call("put", key, data)

    def get(self, key):
        return self.call("get", key)

    def shutdown(self):
        super().shutdown()
        self.client.close()


class TrustsItsStore(WithOwnStore):
    """Lets the error of a get out of its hook."""

    def get(self, key):
        return self.client.get(key)


class ClosesItsStoreEarly(WithOwnStore):
    def shutdown(self):
        self.client.close()


class Hangs(Blocking):
    def wait_for_save(self):
        threading.Event().wait(30)  # the line of the hang


class AsksForMore(Blocking):
    """Uses a method of Mooncake that the simulated client lacks, and takes its absence for a failed put."""

    def put(self, key, data):
        try:
            self.store.upsert(key, data)
        except AttributeError:
            pass


class ClosesEarly(JoinsItsThread):
    """Closes its client while saves are queued."""

    def wait_for_save(self):
        self.submit()

    def shutdown(self):
        self.store.close()


def of(connector: type, **fields: Any) -> Target:
    def prepare(setup: Setup) -> dict[str, Any]:
        InDictionary.objects.clear()
        setup.lose = InDictionary.objects.clear if issubclass(connector, InDictionary) else None
        if issubclass(connector, WithOwnStore):
            Client.objects.clear()
            setup.lose = None
            for name, operation in (("has", "exists"), ("put", "put"), ("get", "get"), ("close", "close")):
                setup.intercept(Client, name, operation)
        return {}

    return Target(connector.__name__, __name__, connector.__name__, prepare=prepare, **fields)


in_dictionary, ignores_preemptions = of(InDictionary), of(IgnoresPreemptions)
with_own_store = of(WithOwnStore)
