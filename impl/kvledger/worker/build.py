"""Builds a rank's side from vLLM's configuration, and refuses set-ups in which its transfers would not be safe."""

import logging
import os
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

import torch
from vllm.distributed.parallel_state import get_pcp_group, get_pp_group, get_tensor_model_parallel_rank

from kvledger.cache.block_copy import check_block_copy
from kvledger.cache.floats import Floats
from kvledger.cache.groups import GroupPlan
from kvledger.cache.layers import stored_layers
from kvledger.cache.ranks import rank_number
from kvledger.errors import ConfigError
from kvledger.keys import KeySpace
from kvledger.local_store.attachment import LocalStore, connect_to_host
from kvledger.local_store.encrypted_memory import EncryptedMemory
from kvledger.local_store.shared_memory import SharedMemory
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.encrypted import EncryptedClient, encrypted
from kvledger.mooncake.host.devices import devices_of_this_gpu
from kvledger.mooncake.host.installed import check_direct, installed_distribution
from kvledger.mooncake.join import ConnectStore, join_for_engine, join_old_store, store_health
from kvledger.mooncake.placement import UNPLACED, Placement
from kvledger.mooncake.selftest import self_test
from kvledger.runtime.clock import running_time
from kvledger.settings.storage import Storage
from kvledger.settings.transfer_config import expandable_variable
from kvledger.tiers.kinds import tiers_of
from kvledger.vllm_glue.shutdown import shutdown_budget_s
from kvledger.worker.fence import Fence
from kvledger.worker.parts import RankParts
from kvledger.worker.side import RankSide
from kvledger.worker.transfer.threads.base import load_threads

if TYPE_CHECKING:
    from vllm.config import VllmConfig

logger = logging.getLogger(__name__)


def make_rank_side(
    vllm_config: "VllmConfig",
    storage: Storage,
    plan: GroupPlan,
    keys: KeySpace,
    *,
    connect: ConnectStore,
    clock: Callable[[], float] | None,
    record_fence: Callable[[torch.device], Fence],
    attachment: LocalStore | None,
    self_tests: bool,
) -> RankSide:
    """Join the store, and build the side of this process's rank. Rank 0 also tests the store for its engine.

    Raises:
        StoreError: the client cannot join the store, or the store does not keep what it is given (`self_test`).
    """
    rank = rank_number(
        vllm_config.parallel_config,
        stage=get_pp_group().rank_in_group,
        tensor_rank=get_tensor_model_parallel_rank(),
        prefill_rank=get_pcp_group().rank_in_group,
    )
    settings, name = storage.settings, f"rank{rank}"
    devices, buffer_bytes = devices_of_this_gpu(settings), storage.rank_buffer_bytes

    def join(old: Storage) -> StoreClient:
        return join_old_store(
            connect, old.client(device_name=devices), keys, buffer_bytes=buffer_bytes, name=f"{name} old"
        )

    health = store_health(settings, f"rank {rank}", clock)
    tiers = tiers_of(storage, join)
    client = join_for_engine(
        connect,
        storage.client(device_name=devices),
        segment_bytes=settings.rank_segment_bytes,
        buffer_bytes=buffer_bytes,
        name=name,
        keys=keys,
        late_test=lambda joined: self_tests and self_test(encrypted(joined, keys, settings), keys),
        health=health,
        has_tiers=bool(tiers),
        local_store_runs=attachment.alive if attachment else None,
    )
    try:
        client = encrypted(client, keys, settings, clock)
        if rank == 0 and self_tests and client.has_joined():
            self_test(client, keys)
        shared = share_memory(attachment, storage, client, rank)
        parts = RankParts(
            storage=storage,
            rank=rank,
            replicas=plan.replicas,
            whole_loads=plan.whole_loads,
            keys=keys,
            client=client,
            health=health,
            clock=clock or running_time,
            record_fence=record_fence,
            shared=shared,
            tiers=tiers,
            states=plan.states,
            state_groups=frozenset(group.index for group in plan.groups if group.slides),
            placement=make_placement(storage, client, rank // plan.replicas, shared),
            load_threads=load_threads(settings, plan.num_ranks),
            ranks=plan.num_ranks * max(1, vllm_config.parallel_config.data_parallel_size_local),
            saves=settings.saves_as(vllm_config.kv_transfer_config.kv_role),
        )
        return RankSide(parts)
    except BaseException:
        client.close(shutdown_budget_s(settings.shutdown_timeout_s))
        raise


def register_caches(
    side: RankSide,
    kv_caches: dict[str, torch.Tensor],
    vllm_config: "VllmConfig",
    plan: GroupPlan,
    floats: Mapping[str, Floats],
) -> None:
    """The second step of the start: vLLM has allocated the KV cache."""
    storage, keys = side.parts.storage, side.parts.keys
    stored = stored_layers(plan, kv_caches, keys.heads.per_shard if keys.heads is not None else 1)
    if plan.core_unit:
        check_block_copy(kv_caches, plan.num_blocks)
    if storage.is_direct:
        for device_type in {tensor.device.type for layers in stored.values() for tensor in layers.values()}:
            check_allocator(
                storage.settings.protocol, device_type, cumem=vllm_config.model_config.enable_cumem_allocator
            )
            check_direct(device_type, installed_distribution())
    side.register(stored, plan.num_blocks, floats)


def share_memory(
    attachment: LocalStore | None, storage: Storage, client: StoreClient, rank: int
) -> SharedMemory | None:
    """The rank's shared memory with the store of its host. If the settings rule that out, log why and return None."""
    settings = storage.settings
    if not settings.shared_memory:
        return None
    memory = partial(EncryptedMemory, client) if isinstance(client, EncryptedClient) else partial(SharedMemory, client)
    if settings.protocol != "tcp":
        obstacle = "that is only for tcp"
    elif storage.is_direct or (settings.integrity == "off" and not isinstance(client, EncryptedClient)):
        obstacle = "that needs staged transfers with checksums"
    elif attachment is not None:
        return memory(attachment.connect_for_memory, f"rank {rank}")
    elif settings.preferred_segment:
        obstacle = "preferred_segment chooses the memory owner"
    else:
        return memory(lambda: connect_to_host(settings), f"rank {rank}")
    if rank == 0:
        logger.info("kvledger: transfers use %s and no shared memory, because %s", settings.protocol, obstacle)
    return None


def make_placement(storage: Storage, client: StoreClient, shard: int, shared: SharedMemory | None) -> Placement | None:
    """The object that chooses a memory owner for each save, or None if there is nothing to choose.

    The memory owners of a local store all end together, so a choice among them would protect no hit.
    """
    if storage.is_local or storage.settings.preferred_segment or storage.settings.master_http == "off":
        return None
    if storage.master_http:
        return Placement(storage.master_http, client, shard, shared.owners if shared else frozenset)
    if shard == 0:
        logger.info(UNPLACED, "the master is not at its default port, so the port of its metrics is unknown")
    return None


def check_sleep_mode(vllm_config: "VllmConfig", *, is_direct: bool, tells: bool) -> None:
    """Refuse direct transfers with sleep mode, unless vLLM `tells` connectors of a sleep (0.33 on).

    Sleep mode puts other memory at the addresses of the KV cache. Direct transfers would go on with the memory that was
    registered, and save whatever lies there.

    Raises:
        ConfigError: direct transfers with sleep mode, and a vLLM that says nothing.
    """
    if vllm_config.model_config.enable_sleep_mode and is_direct and not tells:
        raise ConfigError(
            field="transfer_mode",
            value="direct",
            remedy="direct transfers do not survive sleep mode with this vLLM; set transfer_mode to staged, install vLLM "
            "0.33 or later, or start without --enable-sleep-mode",
        )


def check_allocator(protocol: str, device_type: str, *, cumem: bool) -> None:
    """Refuse direct transfers if PyTorch may remap the KV cache. A network card would keep using the old pages.

    This replaces vLLM's own check, which refuses any connector. vLLM's `cumem` allocator does not use expandable segments.

    Raises:
        ConfigError: the KV cache may lie in expandable segments.
    """
    variable = expandable_variable(os.environ)
    if variable and protocol != "tcp" and device_type != "cpu" and not cumem:
        raise ConfigError(
            field="transfer_mode",
            value="direct",
            remedy="PyTorch may remap the registered KV cache; set transfer_mode to staged, remove expandable_segments "
            f"from {variable}, or start with --enable-cumem-allocator",
        )
