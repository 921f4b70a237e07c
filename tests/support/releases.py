"""For tests that run on every supported release of vLLM: vLLM's own cache groups, and what only newer releases have."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from vllm.config.model_arch import ModelArchitectureConfig
from vllm.v1 import kv_cache_interface as specs
from vllm.v1.core import single_type_kv_cache_manager as managers

from kvledger_conformance.engine.compat import RELEASE

MANAGED = RELEASE >= (0, 35)
"""Whether a group's manager says what the group is. Before, the class of the group's spec did."""
FULL_SPECS = ("MLAAttention", "HiddenStateCache")


def since(minor: int) -> pytest.MarkDecorator:
    return pytest.mark.skipif((0, minor) > RELEASE, reason=f"needs vLLM 0.{minor}")


def until(minor: int) -> pytest.MarkDecorator:
    return pytest.mark.skipif((0, minor) < RELEASE, reason=f"applies up to vLLM 0.{minor}")


@dataclass(frozen=True)
class Layer:
    """`kind` is the name of vLLM's class without "Spec" or "Manager". `params` go to whichever of the two has them."""

    kind: str = "FullAttention"
    params: dict[str, Any] = field(default_factory=dict)
    block_size: int = 16

    @property
    def name(self) -> str:
        """What a refusal calls this kind."""
        if not MANAGED:
            return f"{self.kind}Spec"
        if self.kind in FULL_SPECS:
            return f"FullAttentionManager of {self.kind}Spec"
        return f"{self.kind}Manager of {'Mamba' if self.kind == 'Mamba' else 'Attention'}Spec"

    def make(self, **cell: Any) -> Any:
        attention = {"num_kv_heads": 1, "head_size": 8, "dtype": torch.float32}
        state = {"shapes": ((4,),), "dtypes": (torch.float32,)}
        cell = {"block_size": self.block_size, **(state if self.kind == "Mamba" else attention), **cell}
        if not MANAGED:
            return getattr(specs, self.name)(**cell, **self.params)
        manager, spec = self.name.split(" of ")
        return getattr(managers, manager).layer_config(getattr(specs, spec)(**cell), **self.params)

    def group(self, names: Sequence[str] = ("layer0",), **cell: Any) -> Any:
        return group_of(dict.fromkeys(names, self.make(**cell)))


def state(*, cached: bool = True, **params: int) -> Layer:
    mode = {"enable_prefix_caching": cached} if MANAGED else {"mamba_cache_mode": "align" if cached else "none"}
    return Layer("Mamba", {**mode, **params})


def group_of(layers: dict[str, Any]) -> Any:
    """A group of what `Layer.make` returns, by layer name."""
    if MANAGED:
        return specs.KVCacheGroup.from_layers(layers)
    spec, *others = layers.values()
    if any(other != spec for other in others):
        spec = specs.UniformTypeKVCacheSpecs(block_size=spec.block_size, kv_cache_specs=layers)
    return specs.KVCacheGroupSpec(list(layers), spec)


def cache_of(*groups: Any, num_blocks: int = 15) -> Any:
    return specs.KVCacheConfig(num_blocks=num_blocks, kv_cache_tensors=[], kv_cache_groups=list(groups))


def model_config(kv_heads: int = 32, *, layers: Sequence[tuple[int, int]] = (), named: Any = None, **more: Any) -> Any:
    """What kvledger reads of vLLM's `ModelConfig`. `layers` has the head size and KV heads of each layer, if layers differ.
    `named` are further fields of the model's `config.json`."""
    sizes = {"hidden_size": 256, "total_num_hidden_layers": len(layers) or 2, "total_num_attention_heads": 32}
    unused = dict.fromkeys(("text_model_type", "quantization_config", "rswa_window"))
    unused |= dict.fromkeys(("vocab_size", "num_experts", "num_experts_per_token"), 0)
    unused |= dict.fromkeys(("is_deepseek_mla", "is_mm_prefix_lm"), False)
    unused |= {"architectures": [], "model_type": "test", "derived_max_model_len_and_key": (64, None)}
    each = [
        ModelArchitectureConfig(head_size=size, total_num_kv_heads=heads, **sizes, **unused)
        for size, heads in layers or [(8, kv_heads)] * 2
    ]
    architecture = ModelArchitectureConfig.from_layers(each)
    return SimpleNamespace(
        model_arch_config=architecture,
        get_total_num_kv_heads=lambda: architecture.total_num_kv_heads,
        hf_text_config=SimpleNamespace(to_dict=lambda: named or {}),
        **{"use_mla": False, "max_model_len": 100} | more,
    )
