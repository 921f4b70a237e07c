"""Lets vLLM build a model without weights on the simulated device, and choose its backends, cache groups and layout."""

import contextlib
import copy
import json
import mmap
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
from vllm import AsyncEngineArgs
from vllm.config import KVTransferConfig, VllmConfig, set_current_vllm_config
from vllm.distributed import parallel_state
from vllm.model_executor.model_loader.utils import initialize_model
from vllm.model_executor.models import registry
from vllm.platforms import current_platform
from vllm.usage.usage_lib import UsageContext
from vllm.utils.torch_utils import set_default_torch_dtype
from vllm.v1.core.kv_cache_utils import resolve_kv_cache_block_sizes
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager
from vllm.v1.engine.core import EngineCore
from vllm.v1.kv_cache_interface import KVCacheConfig, MambaSpec
from vllm.v1.worker.gpu import attn_utils
from vllm.v1.worker.utils import allocate_kv_cache
from vllm.v1.worker.worker_base import WorkerBase

from tests.simulated.published.catalog import Deployment
from tests.simulated.published.device import CudaAsMeta, become, install_flashinfer
from tests.simulated.published.smaller import with_few_layers, with_fewer_heads

META = torch.device("meta")
CACHE_BYTES = 16 << 30
"""The size of each rank's KV cache. Only the blocks that a request touches take memory."""
MAP_NORESERVE = 0x4000
LARGE_PAGE_BYTES = 256 << 10
"""A cache with so much between two blocks gets huge pages, which save up to a third of a trial's time."""
ENGINE_ARGUMENTS = {
    "load_format": "dummy",
    "skip_tokenizer_init": True,
    "language_model_only": True,
    "enforce_eager": True,
    "max_model_len": 32768,
    "max_num_seqs": 16,
}


@dataclass(frozen=True)
class Model:
    """What vLLM knows when it has loaded a model and planned its cache. With a pipeline, this is the first stage."""

    config: VllmConfig
    """As the stage's ranks have it. The model's constructors may have edited it."""
    planning_config: VllmConfig
    """As the scheduler's process has it. With several ranks, that process has built no model."""
    modules: list[torch.nn.Module]
    """The model and its draft, as rank 0 has them."""
    scheduler_cache: KVCacheConfig
    rank_cache: KVCacheConfig
    kernel_block_sizes: list[int]
    common_block_tokens: int
    """The blocks of all groups end at the multiples of this number."""
    hash_tokens: int
    later_stages: tuple["Model", ...] = ()

    @property
    def stages(self) -> tuple["Model", ...]:
        return (self, *self.later_stages)

    def scheduler_config(self) -> VllmConfig:
        """Tests change the connector and prefix caching in `config` after the build, so these two come from there."""
        config = copy.copy(self.planning_config)
        config.kv_transfer_config = self.config.kv_transfer_config
        config.cache_config = copy.copy(config.cache_config)
        config.cache_config.enable_prefix_caching = self.config.cache_config.enable_prefix_caching
        return config

    @cached_property
    def block_tokens(self) -> dict[int, int]:
        """For each group that vLLM reuses for a hit: the tokens in a block, on all ranks together."""
        context_ranks = self.config.parallel_config.decode_context_parallel_size
        return {
            number: group.block_size * (context_ranks if group.dcp_sharded else 1)
            for number, group in enumerate(self.scheduler_cache.kv_cache_groups)
            if group.prefix_cacheable
        }

    @cached_property
    def state_groups(self) -> set[int]:
        """The groups with recurrent state."""
        return {
            number
            for stage in self.stages
            for number, group in enumerate(stage.rank_cache.kv_cache_groups)
            if any(isinstance(spec, MambaSpec) for spec in group.kv_cache_specs.values())
        }

    @cached_property
    def sparse_groups(self) -> set[int]:
        """The groups of which a hit needs only the last blocks: states, windows and chunks."""
        groups = self.scheduler_cache.kv_cache_groups
        return {at for at in self.block_tokens if not issubclass(groups[at].manager_cls, FullAttentionManager)}

    def with_connector(self, connector: KVTransferConfig | None) -> "Model":
        """The same model and cache, for an engine with another connector."""
        config = copy.copy(self.config)
        config.kv_transfer_config = connector
        later_stages = tuple(stage.with_connector(connector) for stage in self.later_stages)
        return replace(self, config=config, later_stages=later_stages)

    @property
    def ranks(self) -> int:
        return self.config.parallel_config.tensor_parallel_size

    def allocate_cache(self) -> tuple[mmap.mmap, dict[str, torch.Tensor]]:
        """The memory of one rank's KV cache, and vLLM's view of it for each layer."""
        size = self.rank_cache.kv_cache_tensors[0].size
        memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | MAP_NORESERVE)
        if self.rank_cache.kv_cache_tensors[0].block_stride >= LARGE_PAGE_BYTES:
            with contextlib.suppress(OSError):  # a kernel without huge pages is only slower
                memory.madvise(mmap.MADV_HUGEPAGE)
        caches = allocate_kv_cache(
            self.rank_cache,
            torch.device("cpu"),
            self.config.cache_config.get_resolved_kv_cache_layout(),
            self.kernel_block_sizes,
            allocate=lambda _: torch.frombuffer(memory, dtype=torch.int8),
        )
        for layer, owner in attn_utils.get_shared_kv_cache_layers(self.config).items():
            caches[layer] = caches[owner]
        return memory, caches


def build_model(deployment: Deployment, folder: Path, **engine_arguments: Any) -> Model:
    """Changes the process for good. `engine_config` explains the arguments."""
    become(deployment.device)
    if deployment.has_flashinfer:
        install_flashinfer()
    if deployment.layout:
        os.environ["VLLM_KV_CACHE_LAYOUT"] = deployment.layout
    config = engine_config(deployment, folder, **engine_arguments)
    if deployment.state_type:
        config.cache_config.mamba_ssm_cache_dtype = deployment.state_type
    parallel = config.parallel_config
    # With several ranks, each process gets its own copy of the configuration, before any of them builds the model.
    configs = [config, *(copy.deepcopy(config) for _ in range(1, parallel.pipeline_parallel_size))]
    planning = copy.deepcopy(config) if parallel.world_size > 1 else config
    modules = _on_each_stage(configs, _build_modules)
    _on_each_stage(configs, current_platform.update_block_size_for_backend)
    with as_rank(planning, 0):
        scheduler_cache, rank_caches = _plan_cache(planning, configs)
    sizes = resolve_kv_cache_block_sizes(scheduler_cache, planning)
    kernel_sizes = _on_each_stage(configs, _kernel_block_sizes, rank_caches)
    first, *later = (
        Model(
            configs[stage], planning, modules[stage], scheduler_cache, rank_caches[stage], kernel_sizes[stage], *sizes
        )
        for stage in range(len(configs))
    )
    return replace(first, later_stages=tuple(later))


def without_layers(config: VllmConfig) -> VllmConfig:
    """The configuration in another process, which has not built these layers."""
    other = copy.copy(config)
    other.compilation_config = copy.copy(config.compilation_config)
    other.compilation_config.static_forward_context = {}
    return other


def _on_each_stage(configs: list[VllmConfig], function: Callable[..., Any], *more: list[Any]) -> list[Any]:
    """Like `map`, but each call runs as the first rank of its pipeline stage."""
    results = []
    for stage, (config, *arguments) in enumerate(zip(configs, *more, strict=True)):
        with as_rank(config, stage * config.parallel_config.tensor_parallel_size):
            results.append(function(config, *arguments))
    return results


@contextlib.contextmanager
def as_rank(config: VllmConfig, rank: int) -> Iterator[None]:
    """Inside the block, vLLM takes this process for one of the engine's ranks."""

    def group(size: int, stride: int = 1) -> mock.MagicMock:
        place = rank // stride % size
        return mock.MagicMock(
            world_size=size,
            ranks=list(range(size)),
            rank=rank,
            local_rank=rank,
            rank_in_group=place,
            is_first_rank=place == 0,
            is_last_rank=place == size - 1,
            device=META,
            device_communicator=mock.MagicMock(ca_comm=None),
        )

    parallel = config.parallel_config
    groups = dict.fromkeys(("_WORLD", "_TP", "_EP", "_ETP"), group(parallel.tensor_parallel_size))
    groups |= dict.fromkeys(("_DP", "_PCP", "_EPLB"), group(1))
    groups["_PP"] = group(parallel.pipeline_parallel_size, stride=parallel.tensor_parallel_size)
    groups["_DCP"] = group(parallel.decode_context_parallel_size)
    with mock.patch.multiple(parallel_state, **groups), set_current_vllm_config(config):
        yield


def engine_config(
    deployment: Deployment, folder: Path, *, few_layers: bool = False, heads_divisor: int = 1, **more: Any
) -> VllmConfig:
    """`more` overrides the defaults and the deployment's arguments. `smaller` explains the other two options."""
    connector = KVTransferConfig(kv_connector="MooncakeLedgerConnector", kv_role="kv_both")
    defaults = ENGINE_ARGUMENTS | {"kv_transfer_config": connector} | deployment.engine_arguments(folder)
    if few_layers:
        stages = (defaults | more).get("pipeline_parallel_size", 1)
        _rewrite(Path(defaults["model"], "config.json"), partial(with_few_layers, stages=stages))
    if heads_divisor > 1:
        for file in folder.glob("*/config.json"):
            _rewrite(file, partial(with_fewer_heads, divisor=heads_divisor))
    arguments = AsyncEngineArgs(**defaults | more)
    with (
        mock.patch("vllm.config.vllm.HAS_TRITON", True, create=True),
        # vLLM inspects a model's class in a new process, which would lack the simulated device.
        mock.patch.object(registry, "_run_in_subprocess", lambda inspect: inspect()),
        mock.patch(
            "vllm.logger.dictConfig"
        ),  # it takes up to a second with so many modules, and logging is set up already
    ):
        config = arguments.create_engine_config(UsageContext.OPENAI_API_SERVER)
    config.device_config.device = META
    config.cache_config.enable_extensible_kv_cache = False  # it needs the GPU's driver
    return config


def _rewrite(file: Path, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    config = json.loads(file.read_text())
    file.write_text(json.dumps(change(config)))


def _build_modules(config: VllmConfig) -> list[torch.nn.Module]:
    layers = config.compilation_config.static_forward_context
    # Nobody loads weights again here, and vLLM's record for that takes up to half of the time.
    no_record = mock.patch("vllm.model_executor.model_loader.utils.record_metadata_for_reloading")
    with set_default_torch_dtype(config.model_config.dtype), META, CudaAsMeta(), no_record:
        modules = [initialize_model(config)]
        has_draft_model = config.speculative_config and config.speculative_config.method not in ("ngram", "ngram_gpu")
        if has_draft_model and parallel_state.get_pp_group().is_last_rank:
            target_layers = set(layers)
            modules.append(initialize_model(config, model_config=config.speculative_config.draft_model_config))
            for name in layers.keys() - target_layers:
                layers[name].is_draft_layer = True
    return modules


def _plan_cache(planning: VllmConfig, configs: list[VllmConfig]) -> tuple[KVCacheConfig, list[KVCacheConfig]]:
    """Runs the engine core's own planning. Returns the plans for the scheduler and for a rank of each stage."""

    def layouts(config: VllmConfig) -> Any:
        return WorkerBase.get_supported_kv_cache_layouts(SimpleNamespace(vllm_config=config))

    def tell_ranks(*_: Any) -> None:
        """vLLM sends the results of its planning to the ranks in several calls."""
        planned = {name: value for name, value in vars(planning.cache_config).items() if value != before.get(name)}
        for config in configs:
            vars(config.cache_config).update(planned)
            config.parallel_config.cp_kv_cache_interleave_size = planning.parallel_config.cp_kv_cache_interleave_size
            config.model_config.max_model_len = planning.model_config.max_model_len

    before = dict(vars(planning.cache_config))
    cache_bytes = configs[0].cache_config.kv_cache_memory_bytes or CACHE_BYTES
    executor = mock.MagicMock()
    executor.get_kv_cache_layer_configs = lambda: _on_each_stage(configs, attn_utils.get_kv_cache_layer_configs)
    executor.get_supported_kv_cache_layouts = lambda: _on_each_stage(configs, layouts)
    executor.determine_available_memory = lambda: [cache_bytes] * len(configs)
    executor.set_mamba_block_size = executor.set_kv_cache_layout = tell_ranks
    scheduler_cache = EngineCore._initialize_kv_caches(mock.MagicMock(model_executor=executor), planning)
    tell_ranks()
    return scheduler_cache, executor.initialize_from_config.call_args.args[0]


def _kernel_block_sizes(config: VllmConfig, rank_cache: KVCacheConfig) -> list[int]:
    """A backend may split a block into smaller ones. A connector then gets views of these."""
    with (
        mock.patch.object(attn_utils.AttentionGroup, "create_metadata_builders"),
        mock.patch.object(attn_utils, "get_attn_cg_support"),
    ):
        _, _, sizes = attn_utils.init_attn_backend(copy.deepcopy(rank_cache), config, META)
    return sizes
