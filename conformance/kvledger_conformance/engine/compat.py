"""Differences between vLLM releases from 0.27.1 to 0.36: configuration and small APIs. `hooks.py` has the hook order.

Nothing here knows a connector. Each function says what differs and since when.
"""

import contextlib
import copy
import dataclasses
import functools
import importlib
import json
import os
import pickle
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeVar
from unittest import mock

from vllm.v1 import kv_cache_interface as specs
from vllm.v1.core import single_type_kv_cache_manager as managers

os.environ.setdefault("VLLM_HOST_IP", "127.0.0.1")
os.environ.setdefault("HF_HUB_OFFLINE", "1")
os.environ.setdefault("DO_NOT_TRACK", "1")  # vLLM and LMCache report their use otherwise
os.environ.setdefault("VLLM_LOGGING_LEVEL", "CRITICAL")

import torch
import vllm
from vllm.config import KVTransferConfig, VllmConfig
from vllm.distributed import parallel_state
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.engine.arg_utils import EngineArgs
from vllm.utils.hashing import sha256
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.structured_output import StructuredOutputManager

from kvledger_conformance import stream
from kvledger_conformance.engine.oracle import LAYERS
from kvledger_conformance.properties import Impossible, require

STATE = 0
"""As a window: the layer has a recurrent state in place of KV."""
Cell = TypeVar("Cell", int, int | None)
VLLM_VERSION = str(vllm.__version__).partition("+")[0]
RELEASE = tuple(map(int, VLLM_VERSION.split(".")[:2]))
STATS = "collect_stats" if RELEASE >= (0, 35) else "log_stats"
WORKS_DURING_STEPS = RELEASE >= (0, 35)
"""Whether vLLM takes new requests, and polls for finished transfers, while a step runs."""
IN_TREE = "vllm.distributed.kv_transfer.kv_connector.v1.mooncake" + ("_store" if RELEASE >= (0, 35) else ".store")
"""The package of vLLM's own Mooncake store connector."""
DEPTH_FROM = (0, 32)
HAS_STATES = RELEASE >= (0, 32)
"""Whether layers with recurrent state are driven: the first release in which connectors are handed states."""
ONE_ALLOCATION = RELEASE >= (0, 32)
"""Whether all layers are views of one allocation. Earlier releases allocate each layer apart."""
LAYOUT = "LBHNC"
"""Layers, blocks, heads, tokens, content: how `Rank.build` lays the cache out."""
MANY_HEADS = 4
QUERY_HEADS = 8
"""Of a model with few KV heads: each of its ranks needs a query head of its own."""
TINY_MODEL = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 64,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "vocab_size": 512,
    "max_position_embeddings": 4096,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Shape:
    """How large the engine under test is, and what its world does. Small numbers make collisions.

    `reuse_ids`: when the id of a finished request may come back: "at once"; "later", when a schedule has told the
    connector of the end; "never". vLLM's front end makes ids unique unless that is switched off. With two steps in
    flight an id never comes back before the last step that computes for it: core itself cannot tell the two apart.
    """

    ranks: int = 1
    num_blocks: int = 15
    block_size: int = 4
    max_model_len: int = 32
    max_num_seqs: int = 4
    max_num_batched_tokens: int = 16
    role: str = "kv_both"
    reuse_ids: str = "at once"
    depth: int = 1
    """Steps in flight: 2 is vLLM with asynchronous scheduling."""
    load_failures: str = "recompute"
    """`kv_load_failure_policy`; vLLM's own default, "fail", ends requests, which no cache may cost."""
    draft: bool = False
    """Whether the last layer belongs to an EAGLE draft model, whose KV depends on the next token. It proposes no tokens."""
    token_s: float = 0.0
    """Seconds that a token takes on the suite's clock; see `suite/expectations.py`. 0: every step takes one second."""
    settings: tuple[tuple[str, Any], ...] = ()
    """Further settings of the connector. They are part of the shape so that a finding can be replayed."""
    layers: tuple[str, ...] = LAYERS
    cell_floats: int = 1
    """A token of a layer takes two times as many floats: its keys and its values."""
    bf16: bool = False
    """Whether attention has two bf16 numbers in the place of each float32. For benchmarks, whose cells hold no oracle's values."""
    heads: int = 0
    """KV heads of the model, divided among the ranks of a stage; 0: each has one of its own. With more ranks than heads,
    neighbouring ranks hold copies of one head. A recurrent state is never copied: each rank has its own share."""
    window_heads: int = 0
    """KV heads of the layers with a sliding window; 0: as `heads`. The model's configuration has them under a second key,
    which vLLM's `get_total_num_kv_heads` does not read. A rank must get as many heads in these layers as in the others."""
    latent: bool = False
    """Whether attention is MLA: all ranks hold the same latent vector of a token, whatever `heads` says."""
    stages: int = 1
    """Of pipeline parallelism. The ranks of one follow each other; with more stages than layers some have none. Each stage may
    have a step in flight, so `depth` is as large, or 1 more with asynchronous scheduling."""
    context_ranks: int = 1
    """Ranks, one after the other, that hold the same heads and divide the tokens of each block among them
    (decode-context parallelism). `block_size` counts the tokens of all of them."""
    prefill_ranks: int = 1
    """Ranks, one after the other, that divide the prompts among them and hold the same KV (prefill-context parallelism),
    unless `context_ranks` divide that, too."""
    windows: tuple[int | None, ...] = ()
    """Tokens that each layer looks at, itself included; None: all; `STATE`. Layers with equal windows are a cache group.
    Empty: one group of layers that look at everything."""
    unit: int = 0
    """Tokens that have a hash, where blocks are longer (`--prefix-match-unit`); 0: a block."""
    policy: str = "fcfs"
    """`--scheduling-policy`: or "priority"."""
    prefix_caching: bool = True
    """Whether vLLM has a prefix cache of its own."""
    letter_tokens: int = 0
    """Tokens that a letter of a script's prompt stands for; 0: a block. See `stretched`, also for the next field."""
    tail_padding: int = 0
    prefill_engine: tuple[tuple[str, Any], ...] = ()
    """Not empty: this engine is the decoder of a pair, and these are the fields in which its prefiller differs."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "layers", tuple(self.layers))  # a finding's file has lists
        object.__setattr__(self, "windows", tuple(self.windows))
        object.__setattr__(self, "settings", tuple(map(tuple, self.settings)))
        object.__setattr__(self, "prefill_engine", tuple(map(tuple, self.prefill_engine)))
        if self.window_heads and max(1, self.window_heads // self.tp) != self.rank_heads:
            raise ValueError(
                f"window_heads={self.window_heads} gives a rank another number of heads than heads={self.heads} does, "
                "but the suite's layers are all of one size; use at least as many ranks as heads"
            )

    def stretched(self, block_size: int, blocks: int) -> "Shape":
        """This shape for a connector that needs blocks of this size, and so many of them for each letter of a prompt.

        The tail of a prompt is padded, so that a request fills its last block after as many tokens as before.
        """
        letter = max(block_size * blocks, -(-self.block_size // block_size) * block_size)
        if self.letter_tokens or (block_size, letter) == (self.block_size, self.block_size):
            return self

        def scaled(tokens: int) -> int:
            return -(-tokens * letter // self.block_size)

        def pool(blocks: int) -> int:
            return 1 + (blocks - 1) * letter // block_size  # block 0 is never given out

        return dataclasses.replace(
            self,
            block_size=block_size,
            num_blocks=pool(self.num_blocks),
            prefill_engine=tuple((name, pool(n) if name == "num_blocks" else n) for name, n in self.prefill_engine),
            max_model_len=scaled(self.max_model_len),
            max_num_batched_tokens=scaled(self.max_num_batched_tokens),
            windows=tuple(window and scaled(window) for window in self.windows),
            letter_tokens=letter,
            tail_padding=letter - self.block_size,
        )

    def paired(self) -> "Shape":
        """This shape as the decoder of a pair. The model's KV heads must not depend on an engine's ranks."""
        differences = tuple({"ranks": self.ranks, **dict(self.prefill_engine)}.items())
        return dataclasses.replace(self, role="kv_consumer", heads=self.heads or 2, prefill_engine=differences)

    @property
    def prefiller(self) -> "Shape":
        """The other engine of a decoder's pair."""
        return dataclasses.replace(self, role="kv_producer", prefill_engine=(), **dict(self.prefill_engine))

    @property
    def dtype(self) -> torch.dtype:
        """Of attention's KV. A recurrent state is always float32."""
        return torch.bfloat16 if self.bf16 else torch.float32

    @property
    def head_size(self) -> int:
        """Numbers of one key."""
        return 2 * self.cell_floats if self.bf16 else self.cell_floats

    @property
    def letter(self) -> int:
        """Tokens of one letter of a script's prompt."""
        return self.letter_tokens or self.block_size

    @property
    def tp(self) -> int:
        """Ranks of one stage with KV of their own."""
        return self.ranks // self.stages // self.prefill_ranks

    def place_of(self, rank: int) -> tuple[int, int]:
        """Stage and tensor parallel rank of a rank."""
        return divmod(rank // self.prefill_ranks, self.tp)

    @property
    def rank_heads(self) -> int:
        """How many KV heads a rank has in each layer."""
        return 1 if self.latent else max(1, self.heads // self.tp)

    def copies(self, layer: int) -> int:
        """How many neighbouring tensor parallel ranks hold the same heads of a layer."""
        if self.is_state(layer):
            return 1
        if self.latent:
            return self.tp
        heads = self.window_heads if self.window_heads and self.window(layer) else self.heads
        ranks_per_head = self.tp // heads if heads else 1
        return max(1, ranks_per_head, self.context_ranks // self.prefill_ranks)

    def heads_of(self, rank: int, layer: int = 0) -> range:
        """The KV heads that a rank holds of a layer. The shares of a recurrent state are numbered in the same way."""
        first = self.place_of(rank)[1] // self.copies(layer) * self.rank_heads
        return range(first, first + self.rank_heads)

    @property
    def slots(self) -> int:
        """Tokens of a block on one rank."""
        return self.block_size // self.context_ranks

    def slot(self, position: int) -> int:
        """Where in its block a token of a prompt lies, on the rank that holds it."""
        return position % self.block_size // self.context_ranks

    def holds(self, rank: int, position: int) -> bool:
        """Whether a rank holds this token of a prompt."""
        return (position - rank) % self.context_ranks == 0

    def held(self, rank: int, cells: tuple[Cell, ...]) -> tuple[Cell, ...]:
        """Of the cells of a block those that a rank holds."""
        return cells[rank % self.context_ranks :: self.context_ranks]

    def layers_of(self, stage: int) -> range:
        """The layers of a stage."""
        width = -(-len(self.layers) // self.stages)
        return range(min(stage * width, len(self.layers)), min((stage + 1) * width, len(self.layers)))

    def places_of(self, rank: int) -> dict[int, int]:
        """The layers of a rank, each with its place in the rank's memory. Each cache group begins at place 0."""
        here = self.layers_of(self.place_of(rank)[0])
        return {x: sum(self.window(y) == self.window(x) for y in range(here.start, x)) for x in here}

    def window(self, layer: int) -> int | None:
        """The window of a layer."""
        return self.windows[layer] if self.windows else None

    def is_draft(self, layer: int) -> bool:
        """Whether a layer belongs to the draft model."""
        return self.draft and layer == len(self.layers) - 1

    def is_state(self, layer: int) -> bool:
        """Whether a layer has a recurrent state."""
        return self.window(layer) == STATE

    @property
    def groups(self) -> dict[int | None, list[int]]:
        """Cache groups in vLLM's order: layers by window."""
        found: dict[int | None, list[int]] = {}
        for layer in range(len(self.layers)):
            found.setdefault(self.window(layer), []).append(layer)
        return found

    def group(self, layer: int) -> int:
        """Number of the cache group of a layer."""
        return list(self.groups).index(self.window(layer))


def _model_file(shape: Shape) -> dict[str, Any]:
    """The model's `config.json`."""
    model: dict[str, Any] = dict(TINY_MODEL)
    model["max_position_embeddings"] = max(model["max_position_embeddings"], shape.max_model_len)
    if shape.heads >= MANY_HEADS and not shape.window_heads:  # as in earlier releases, whose stored objects must hit
        model["num_attention_heads"] = model["num_key_value_heads"] = shape.heads
    elif shape.heads:  # nothing here depends on the ranks, so that engines of several sizes serve one model
        model["num_attention_heads"] = max(QUERY_HEADS, shape.heads, shape.window_heads)
        model["num_key_value_heads"] = shape.heads
        model["head_dim"] = shape.head_size
    else:
        model["num_attention_heads"] = model["num_key_value_heads"] = max(2, shape.tp // shape.copies(0))
    if shape.window_heads:
        model["swa_num_key_value_heads"] = shape.window_heads  # the key of MiMo-V2
    if shape.latent:
        model["kv_lora_rank"] = 2 * shape.head_size
    return model


def _make_latent(config: VllmConfig) -> None:
    """Let `use_mla` be true. This comes after vLLM's own checks, which switch prefix caching off for MLA on a CPU."""
    config.model_config.model_arch_config.is_deepseek_mla = True
    if config.speculative_config is not None:
        config.speculative_config.draft_model_config.model_arch_config.is_deepseek_mla = True


@functools.cache
def _base_config(shape: Shape) -> VllmConfig:
    """A vLLM configuration without devices or processes; slow to make, so made once per shape."""
    require(HAS_STATES or not (shape.latent or STATE in shape.windows), "state and MLA need vLLM 0.32 or later")
    torch.set_num_threads(1)
    # From 0.36 on, vLLM refuses a draft model on a CPU. That concerns its model runner, which the suite does not use.
    check = "_get_standalone_cpu_model_runner_unsupported_features"
    any_model = mock.patch.object(VllmConfig, check, return_value=[], create=True)
    with tempfile.TemporaryDirectory(prefix="conformance-") as folder, any_model:
        Path(folder, "config.json").write_text(json.dumps(_model_file(shape)))
        draft = {"method": "eagle", "model": folder, "num_speculative_tokens": 1}
        config = EngineArgs(
            model=folder,
            speculative_config=draft if shape.draft else None,
            load_format="dummy",
            skip_tokenizer_init=True,
            dtype=shape.dtype,
            block_size=32,
            max_model_len=shape.max_model_len,
            enforce_eager=True,
            enable_prefix_caching=shape.prefix_caching,
            max_num_seqs=shape.max_num_seqs,
            scheduling_policy=shape.policy,
            max_num_batched_tokens=shape.max_num_batched_tokens,
        ).create_engine_config()
    config.model_config.model = "tiny"  # connectors name objects after it: engines of several shapes share a store
    if shape.draft:
        of_draft = config.speculative_config.draft_model_config
        of_draft.model = "tiny-draft"
        if inner := getattr(of_draft.hf_config, "model", None):  # EAGLE's configuration names the temporary folder
            inner.name_or_path = of_draft.model
    if shape.latent:
        _make_latent(config)
    config.parallel_config.tensor_parallel_size = shape.tp
    config.parallel_config.pipeline_parallel_size = shape.stages
    config.parallel_config.world_size = shape.ranks
    config.parallel_config.decode_context_parallel_size = shape.context_ranks
    config.parallel_config.prefill_context_parallel_size = shape.prefill_ranks
    config.cache_config.block_size = shape.slots
    config.cache_config.num_gpu_blocks = shape.num_blocks
    if ONE_ALLOCATION:
        config.cache_config.kv_cache_layout = LAYOUT
    if STATE in shape.windows:
        config.cache_config.mamba_cache_mode = "align"
    if shape.unit:
        config.cache_config.prefix_match_unit = shape.unit
    if shape.depth > shape.stages:
        _make_asynchronous(config, shape.depth)
    return config


def _make_asynchronous(config: VllmConfig, depth: int) -> None:
    """Asynchronous scheduling. Its loop is driven from 0.32 on.

    Raises:
        Impossible: an older release, or a depth that this one does not have.
    """
    if tuple(map(int, VLLM_VERSION.split(".")[:2])) < DEPTH_FROM:
        raise Impossible(f"two steps in flight are driven on vLLM {'.'.join(map(str, DEPTH_FROM))} and later")
    config.scheduler_config.async_scheduling = True
    if config.max_concurrent_batches != depth:
        raise Impossible(f"this vLLM has {config.max_concurrent_batches} steps in flight, not {depth}")


@functools.cache
def _structured(shape: Shape) -> StructuredOutputManager:
    return StructuredOutputManager(_base_config(shape))


def make_config(
    shape: Shape, connector: str, module: str | None, extra: dict[str, Any], rank: int = 0, engine_id: str | None = None
) -> VllmConfig:
    """The configuration that one process of the engine sees. Scheduler and ranks find each other by `engine_id`."""
    config = copy.copy(_base_config(shape))
    config.parallel_config = copy.copy(config.parallel_config)
    config.parallel_config.rank = rank
    config.cache_config = copy.copy(config.cache_config)
    config.compilation_config = copy.copy(config.compilation_config)
    config.kv_transfer_config = KVTransferConfig(
        engine_id=engine_id,
        kv_connector=connector,
        kv_connector_module_path=module,
        kv_role=shape.role,
        kv_connector_extra_config=dict(extra),
        kv_load_failure_policy=shape.load_failures,
    )
    if shape.draft and RELEASE >= (0, 34):  # vLLM set this before it knew of a connector, which also needs hashes
        config.num_hash_lookahead_tokens = hashed_ahead(_base_config(dataclasses.replace(shape, prefix_caching=True)))
    if not KVConnectorFactory.supports_hma_config(config.kv_transfer_config):  # as vLLM decides it at its start
        require(len(shape.groups) == 1, "vLLM gives several cache groups only to a connector with SupportsHMA")
        config.scheduler_config = copy.copy(config.scheduler_config)
        config.scheduler_config.disable_hybrid_kv_cache_manager = True
    return config


def make_group(names: list[str], window: int | None, *, latent: bool = False, **cell: Any) -> Any:
    """A cache group. Up to 0.34 the class of its spec says what it is; from 0.35 on its manager does."""
    floats = 2 * cell["block_size"] * cell["num_kv_heads"] * cell["head_size"] * cell["dtype"].itemsize // 4
    state = {"shapes": ((floats,),), "dtypes": (torch.float32,), "block_size": cell["block_size"]}
    if latent:  # one vector in place of keys and values
        cell |= {"head_size": 2 * cell["head_size"], "max_tp_shards": 1, "cache_dtype_str": "auto"}
    if RELEASE < (0, 35):
        if window == STATE:
            spec = specs.MambaSpec(**state, mamba_cache_mode="align")
        elif window:
            spec = (specs.SlidingWindowMLASpec if latent else specs.SlidingWindowSpec)(**cell, sliding_window=window)
        else:
            spec = (specs.MLAAttentionSpec if latent else specs.FullAttentionSpec)(**cell)
        return specs.KVCacheGroupSpec(names, spec)
    attention = specs.MLAAttentionSpec if latent else specs.AttentionSpec
    if window == STATE:
        layer = managers.MambaManager.layer_config(specs.MambaSpec(**state), enable_prefix_caching=True)
    elif window:
        layer = managers.SlidingWindowManager.layer_config(attention(**cell), sliding_window=window)
    else:
        layer = managers.FullAttentionManager.layer_config(attention(**cell))
    group = specs.KVCacheGroup.from_layers(dict.fromkeys(names or ["on another stage"], layer))
    if names:
        return group
    if RELEASE >= (0, 36):
        return group.for_layers(())
    return dataclasses.replace(group, kv_cache_specs={}, unprojected_specs=group.distinct_specs)


def idle_core() -> dict[str, Any]:
    """The fields of an `EngineCore` at its start that releases after 0.32 have added."""
    fields = {"collect_stats": False, "deferred_step": None, "_pp_admission": False, "_kv_cache_reclaimable": False}
    fields_of_steps = {"num_executed_steps": 0, "prefill_schedule_interval": 1}
    states = getattr(vllm.v1.engine, "CheckpointState", None)
    return {**fields, **fields_of_steps, "_checkpoint_state": states and states.RUNNING}


def make_cache_config(shape: Shape, rank: int = 0) -> KVCacheConfig:
    """A rank's cache. A block of a layer has one cell per token, of 8 bytes unless the shape asks for more."""
    here = shape.layers_of(shape.place_of(rank)[0])
    cell: dict[str, Any] = {
        "block_size": shape.slots,
        "num_kv_heads": shape.rank_heads,
        "head_size": shape.head_size,
        "dtype": shape.dtype,
    }
    made = KVCacheConfig(
        num_blocks=shape.num_blocks,
        kv_cache_tensors=_cache_tensors(shape, rank) if ONE_ALLOCATION else [],
        kv_cache_groups=[
            make_group([shape.layers[i] for i in layers if i in here], window, latent=shape.latent, **cell)
            for window, layers in shape.groups.items()
        ],
    )
    if RELEASE >= (0, 36):
        made.global_kv_cache_groups = tuple(
            make_group([shape.layers[i] for i in layers], window, latent=shape.latent, **cell)
            for window, layers in shape.groups.items()
        )
        made.pipeline_stages = tuple(_stage(shape, stage) for stage in range(shape.stages))
        made.needs_kv_cache_zeroing = STATE in shape.windows
    if hasattr(made, "kv_cache_layout"):
        made.kv_cache_layout = LAYOUT
    if hasattr(made, "kv_tp_replicas"):
        made.kv_tp_replicas = _tp_replicas(getattr(made, "global_kv_cache_groups", made.kv_cache_groups), shape)
    if shape.unit:
        made.hash_block_size = made.cache_hit_alignment_tokens = shape.unit
    if shape.windows and hasattr(made, "prefix_cache_retention_interval"):
        made.prefix_cache_retention_interval = 0  # as an engine has it unless it is told otherwise (since 0.32)
    return made


def _scheduler_cache_config(shape: Shape) -> KVCacheConfig:
    """Up to 0.35 the scheduler has the cache of rank 0. From 0.36 on it has the layers of all stages, and no tensors."""
    made = make_cache_config(shape)
    if RELEASE >= (0, 36):
        return dataclasses.replace(made, kv_cache_tensors=[], kv_cache_groups=list(made.global_kv_cache_groups))
    return made


def _stage(shape: Shape, stage: int) -> Any:
    """What every process knows of a pipeline stage's cache, from 0.36 on."""
    tensors = _cache_tensors(shape, rank=stage * shape.ranks // shape.stages)
    size = max((tensor.size for tensor in tensors), default=0)
    layers = frozenset(shape.layers[i] for i in shape.layers_of(stage))
    return specs.KVCacheStage(bytes_per_block=size // shape.num_blocks, layers=layers)


def _tp_replicas(groups: Sequence[Any], shape: Shape) -> int:
    """vLLM's own count of the ranks that hold the same KV in every layer. 0.35 has the function in another module."""
    module: Any = kv_cache_utils
    if not hasattr(module, "kv_cache_groups_tp_replicas"):
        module = importlib.import_module("vllm.v1.core.kv_cache_planning")
    return int(module.kv_cache_groups_tp_replicas(groups, shape.tp, shape.context_ranks))


def _cache_tensors(shape: Shape, rank: int) -> list[Any]:
    """Where the layers of each cache group lie in the rank's allocation."""
    places = shape.places_of(rank)
    page = 8 * shape.cell_floats * shape.slots * shape.rank_heads
    layer = page * shape.num_blocks
    size = layer * (1 + max(places.values(), default=0))
    groups = ([shape.layers[x] for x in layers if x in places] for layers in shape.groups.values())
    return [
        specs.KVCacheTensor(size=size, layers=names, layer_stride=layer, block_stride=page) for names in groups if names
    ]


def layer_view(cells: torch.Tensor, *, state: bool, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """A layer's memory as vLLM hands it to a connector: (blocks, heads, tokens, content), and bytes for a state."""
    if not ONE_ALLOCATION:
        return cells.flatten(1)
    return cells.view(torch.int8).view(len(cells), 1, 1, -1) if state else cells.view(dtype)


def make_scheduler(shape: Shape, config: VllmConfig) -> Scheduler:
    """vLLM's scheduler, which builds the scheduler-side connector itself."""
    chosen: Any = config.scheduler_config.get_scheduler_cls() if shape.depth > 1 else Scheduler
    made: Scheduler = chosen(
        vllm_config=config,
        kv_cache_config=_scheduler_cache_config(shape),
        structured_output_manager=_structured(shape),
        block_size=shape.block_size,
        **({"hash_block_size": shape.unit} if shape.unit else {}),
        **{STATS: True},
    )
    return made


def hashed_ahead(config: VllmConfig) -> int:
    """How many tokens behind a block its hash covers, because a draft model reads them. Connectors see none before 0.34."""
    return int(getattr(config, "num_hash_lookahead_tokens", 0))


def make_hasher(block_size: int, ahead: int = 0) -> Callable[[Any], list[Any]]:
    """Block hashes as vLLM makes them. The seed is random per process before 0.32; the replays want it fixed."""
    os.environ.setdefault("PYTHONHASHSEED", "0")
    kv_cache_utils.init_none_hash(sha256)
    lookahead = (ahead,) if ahead else ()
    hasher: Callable[[Any], list[Any]] = kv_cache_utils.get_request_block_hasher(block_size, sha256, *lookahead)
    return hasher


@contextlib.contextmanager
def cpu_worker(compute: stream.Stream | None = None) -> Iterator[None]:
    """What a worker process looks like to a connector; events recorded inside are of this stream."""
    with mock.patch.object(torch.cuda, "Event", stream.Event), stream.on(compute):
        yield


@contextlib.contextmanager
def as_rank(rank: int, shape: Shape) -> Iterator[None]:
    """Inside the block this process is one of the engine's ranks."""

    def group(index: int, size: int) -> Any:
        return SimpleNamespace(
            rank_in_group=index, rank=index, local_rank=index, world_size=size, ranks=list(range(size)),
            is_first_rank=index == 0, is_last_rank=index == size - 1,
        )  # fmt: skip

    stage, place = shape.place_of(rank)
    names = {
        "_TP": group(place, shape.tp),
        "_PP": group(stage, shape.stages),
        "_DCP": group(rank % shape.context_ranks, shape.context_ranks),
        "_PCP": group(rank % shape.prefill_ranks, shape.prefill_ranks),
    }
    with mock.patch.multiple(parallel_state, create=True, **names):
        yield


def metadata_for(output: SchedulerOutput, ranks: int) -> Any:
    """A step's metadata as a rank sees it: by reference in one process, pickled towards several."""
    metadata = output.kv_connector_metadata
    return metadata if ranks == 1 else pickle.loads(pickle.dumps(metadata))


def samples(request: Any) -> bool:
    """Whether the step just scheduled ends with a token for this request: it reaches the last token, or its place."""
    places = getattr(request, "num_output_placeholders", 0)
    return bool(request.num_computed_tokens >= request.num_tokens + max(0, places - 1))


def runner_output(sampled: dict[str, list[int]], transfers: KVConnectorOutput) -> ModelRunnerOutput:
    """What the model runner answers to one step."""
    ids = list(sampled)
    return ModelRunnerOutput(
        req_ids=ids,
        **({"req_id_to_index": {r: i for i, r in enumerate(ids)}} if RELEASE < (0, 34) else {}),
        sampled_token_ids=list(sampled.values()),
        kv_connector_output=transfers,
    )
