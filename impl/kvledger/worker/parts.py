"""Builds a rank's transfer threads in two steps, because vLLM allocates the KV cache only after it has built the connector."""

import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

import torch

from kvledger.cache.floats import Floats
from kvledger.cipher import Cipher
from kvledger.errors import ConfigError, ProtocolError
from kvledger.keys import ENCRYPTED, PACKED, KeySpace
from kvledger.local_store.shared_memory import SharedMemory
from kvledger.mooncake.buffers import Buffers
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.encrypted import EncryptedClient
from kvledger.mooncake.placement import Placement
from kvledger.observe.meter import Meter
from kvledger.protocol import RankLedger
from kvledger.runtime.health import Health
from kvledger.runtime.silence import Silence
from kvledger.runtime.times import FENCE_SHARE, SLOT_SHARE
from kvledger.settings.storage import Storage
from kvledger.tiers.encrypted import TierCipher
from kvledger.tiers.interface import Tier
from kvledger.vllm_glue.compat import StateParts
from kvledger.watched_tier import WatchedTier
from kvledger.worker.fence import Fence, record_fence
from kvledger.worker.memory.budget import beside_gpu, budget_for
from kvledger.worker.memory.checksum import make_checksum
from kvledger.worker.memory.copy_loop import Unusable
from kvledger.worker.memory.head_layouts import HeadsByLayer, HeadsFirst
from kvledger.worker.memory.layout import DEVICE_BYTES, CacheLayout
from kvledger.worker.memory.nan_check import NanCheck
from kvledger.worker.memory.one_pass import OnePass
from kvledger.worker.memory.packing import Packer
from kvledger.worker.memory.streams import CopyStreams, stream_count
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.last_layer import LastLayer
from kvledger.worker.transfer.load_times import LoadTimes
from kvledger.worker.transfer.locked_ledger import LockedRankLedger
from kvledger.worker.transfer.objects import RankObjects
from kvledger.worker.transfer.store.batches import StoreBatches
from kvledger.worker.transfer.store.calls import RANGES_PER_CALL, StoreCalls
from kvledger.worker.transfer.store.locations import Locations
from kvledger.worker.transfer.store.shared import SharedReads
from kvledger.worker.transfer.threads.base import LOAD_THREADS, TransferThreads
from kvledger.worker.transfer.threads.direct import DirectThreads
from kvledger.worker.transfer.threads.staged import StagedThreads

logger = logging.getLogger(__name__)

KvCaches = Mapping[int, Mapping[str, torch.Tensor]]
"""By cache group, the tensor of each layer."""


@dataclass(kw_only=True, eq=False, repr=False)
class RankParts:
    """The objects that a rank's hooks share with its threads, such as the store client and the rank's ledger.

    They exist from the start. `make_threads` adds the KV cache, and builds the threads. `ranks` is the number of ranks
    that share this host's memory.
    """

    storage: Storage
    rank: int
    keys: KeySpace
    client: StoreClient
    health: Health
    clock: Callable[[], float]
    replicas: int = 1
    whole_loads: bool = False
    record_fence: Callable[[torch.device], Fence] = record_fence
    shared: SharedMemory | None = None
    placement: Placement | None = None
    load_threads: int = LOAD_THREADS
    tiers: Sequence[Tier] = ()
    states: Mapping[str, StateParts] = field(default_factory=dict)
    state_groups: frozenset[int] = frozenset()
    saves: bool = True
    ranks: int = 1

    def __post_init__(self) -> None:
        self.settings = self.storage.settings
        settings, faults, clock = self.settings, self.health.faults, self.clock
        if self.keys.memory_secrets and not isinstance(self.client, EncryptedClient):
            raise ProtocolError("a rank with a secret needs a client that encrypts", action="DmaAnything")
        if self.storage.is_direct and (self.keys.memory_secrets or self.tiers):
            raise ConfigError(
                "transfer_mode", "direct", "direct transfers cannot encrypt objects or use tiers; set it to staged"
            )
        stuck_after_s = settings.transfer_timeout_s + (settings.quarantine_s if self.storage.is_direct else 0.0)
        self.ledger = LockedRankLedger(
            RankLedger(rank=self.rank, stuck_after_s=stuck_after_s, quarantine_s=settings.quarantine_s), clock
        )
        self.client.count_faults_in(faults)
        self.meter = Meter(clock)
        cipher = TierCipher(Cipher(self.keys)) if self.keys.secrets else None
        self.watched_tiers = [
            WatchedTier(tier, settings, faults, self.meter, str(self.rank), clock, cipher=cipher) for tier in self.tiers
        ]
        self.load_times = LoadTimes(clock)
        self.locations = Locations()
        self.nan_blocks = deque[tuple[int, int]]()
        self.suspect_saves = deque[tuple[int, tuple[int, ...]]]()

    def make_threads(
        self,
        kv_caches: KvCaches,
        num_blocks: int,
        floats: Mapping[str, Floats],
        fence_of: Callable[[int], Fence],
        is_loading: Callable[[], bool],
    ) -> TransferThreads:
        """Build the threads for this KV cache, and register their memory. The caller starts them."""
        objects = self._objects(self._layouts(kv_caches, num_blocks), floats)
        context = self._context(objects)
        row_bytes = objects.largest.object_bytes + objects.bytes_beside_kv
        if objects.device.type not in ("cpu", "meta"):
            streams = CopyStreams(objects.device, stream_count(max(DEVICE_BYTES, row_bytes)), context.fence_timeout_s)
            for layout in (*objects.layouts.values(), *(layer.layout for layer in objects.last_layers.values())):
                layout.streams = streams
        self._log_layouts(objects)
        budget = budget_for(self.settings, row_bytes)
        if self.storage.is_direct:
            return DirectThreads(self.settings, budget, context, fence_of)
        if objects.largest.via_buffer:
            budget = beside_gpu(budget, self.settings, self.ranks, tiers=len(self.watched_tiers))
        for tier in self.watched_tiers:
            tier.start()
        return StagedThreads(
            self.settings,
            budget,
            context,
            fence_of,
            self.load_threads,
            saves=self.saves,
            loads=self.storage.loads,
            is_loading=is_loading,
        )

    def _layouts(self, kv_caches: KvCaches, num_blocks: int) -> Mapping[int, CacheLayout]:
        layouts = {group: CacheLayout.from_tensors(layers, num_blocks) for group, layers in kv_caches.items()}
        heads = self.keys.heads
        if heads is not None and heads.total > 1 and self.settings.objects_by_layer:
            return {group: HeadsByLayer(layout.layers, heads.per_shard) for group, layout in layouts.items()}
        if heads is not None and heads.per_shard > 1:
            return {group: HeadsFirst(layout.layers, heads.per_shard) for group, layout in layouts.items()}
        return layouts

    def _objects(self, layouts: Mapping[int, CacheLayout], floats: Mapping[str, Floats]) -> RankObjects:
        nan_checks = {layout: check for layout in layouts.values() if (check := NanCheck.of(layout, floats))}
        if self.storage.is_direct:
            nan_checks = {}
        shard, integrity = self.rank // self.replicas, self.settings.integrity
        one_pass = {} if self.storage.is_direct else self._one_pass(layouts)
        return RankObjects(
            layouts=layouts,
            checksum=make_checksum(self.keys, shard, integrity),
            old_checksum=make_checksum(replace(self.keys, format=1, secrets=()), shard, integrity),
            checksums_of_replicas={
                group: make_checksum(self.keys, self.keys.shard_of(group, shard), integrity)
                for group, _ in self.keys.replicas
            },
            key_space=self.keys,
            rank=self.rank,
            replicas=self.replicas,
            state_groups=self.state_groups,
            one_pass=one_pass,
            packers=self._packers(layouts, one_pass, floats),
            nan_checks=nan_checks,
            last_layers={layout: LastLayer.of(layout, check.layer, floats) for layout, check in nan_checks.items()},
        )

    def _one_pass(self, layouts: Mapping[int, CacheLayout]) -> dict[CacheLayout, OnePass]:
        found = {}
        for group, layout in layouts.items():
            if isinstance(made := OnePass.of(layout), Unusable):
                logger.info("rank %d, cache group %d: copies are slower, because %s", self.rank, group, made.why)
            else:
                found[layout] = made
        return found

    def _packers(
        self, layouts: Mapping[int, CacheLayout], one_pass: Mapping[CacheLayout, OnePass], floats: Mapping[str, Floats]
    ) -> dict[CacheLayout, Packer]:
        if self.keys.format not in (PACKED, ENCRYPTED) or self.settings.compression == "off":
            return {}
        found = {}
        for group, layout in layouts.items():
            types = {floats[one.name].dtype if one.name in floats else one.tensor.dtype for one in layout.layers}
            if torch.bfloat16 not in types or layout not in one_pass:
                continue
            if isinstance(made := one_pass[layout].packer(), Unusable):
                logger.info("rank %d, cache group %d: objects are not packed, because %s", self.rank, group, made.why)
            else:
                found[layout] = made
        return found

    def _context(self, objects: RankObjects) -> RankContext:
        settings = self.settings
        calls = StoreCalls(
            client=self.client,
            objects=objects,
            faults=self.health.faults,
            meter=self.meter,
            clock=self.clock,
            silence=Silence(self.clock, settings.silence_timeout_s),
            shared=self.shared,
            placement=self.placement,
            ranges_per_call=RANGES_PER_CALL * LOAD_THREADS // max(LOAD_THREADS, self.load_threads),
        )
        return RankContext(
            ledger=self.ledger,
            objects=objects,
            store=StoreBatches(calls, Buffers(settings.quarantine_s, self.clock)),
            store_health=self.health,
            shared=SharedReads(calls, self.locations),
            tiers=self.watched_tiers,
            faults=self.health.faults,
            clock=self.clock,
            fence_timeout_s=FENCE_SHARE * settings.transfer_timeout_s,
            slot_timeout_s=min(SLOT_SHARE * settings.transfer_timeout_s, settings.stall_timeout_s),
            load_times=self.load_times,
            nan_blocks=self.nan_blocks,
            suspect_saves=self.suspect_saves,
        )

    def _log_layouts(self, objects: RankObjects) -> None:
        for group, layout in objects.layouts.items():
            nan_check = objects.nan_checks.get(layout)
            logger.debug(
                "kvledger rank %d: cache group %d has %d blocks of %d bytes, each in %d contiguous pieces (%s)",
                self.rank,
                group,
                layout.num_blocks,
                layout.object_bytes,
                layout.segments_per_object,
                layout.describe(),
            )
            logger.info(
                "kvledger rank %d: cache group %d uses %s transfers%s, with %s; it stores %s objects",
                self.rank,
                group,
                "direct" if self.storage.is_direct else "staged",
                " that copy and check in one pass" if layout in objects.one_pass else "",
                f"a scan for NaN in {nan_check.layer}" if nan_check else "no scan for NaN",
                "packed" if layout in objects.packers else "plain",
            )
