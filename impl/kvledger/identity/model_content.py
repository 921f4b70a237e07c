"""Finds the tensors, numbers and code that a model computes with. It reads no byte of a tensor.

vLLM keeps many weights outside the parameters: in buffers, plain attributes, attention backends and quantisation methods.
So every tensor counts unless its name is listed as scratch. The list need not be complete: an engine also finds out what serving
has changed (`Epochs.before_change`). Unlisted scratch only keeps replicas from sharing after an update.
"""

# ruff: noqa: SLF001 - torch has no public view of hooks, and a module may override `named_parameters`

import functools
import re
import sys
import uuid
from collections.abc import Iterator, Mapping
from types import CodeType, SimpleNamespace
from typing import Any

import torch
from torch import nn

_SCRATCH_BY_REASON = {
    "the KV cache and its views": r"kv_cache(_[kv])? _kv_view_cache _[kv]_scale_cache hisparse_cache _?replayssm_\w+",
    "adapters, which have their own digests": r"""
        lora_manager \w*lora_[ab]_stacked(_2d)? full_(weight|bias)_stacked full_module_enabled adapter_enabled
        _lora_context _lora_ones""",
    "memory that kernels work in": r"""
        \w*(workspace|scratch)\w* \w*topk_(indices|positions)(_buffer)? candidate_block_buffer valid_counts(_buffer)?
        topk_completion_counter route_counter _symm_buffer\w* _prefetch_(buffer|ids) _prefetched_lookup _uq_[kv]full_buf
        _octave_(mid_o|output|positions) _mid_o _cached_inv_perm_buf _topk_ragged_cache _nvfp4_fp8_out q_concat_buffer
        _flag_buf device_buffer rows_per_expert valid_topk_counts staged_rows candidate_blocks _mailbox _latent_output""",
    "data of the last step": r"""
        hidden_states positions per_layer_(inputs|embeddings) deepstack_input_embeds _ds_buffers _mtp_hidden_buffer
        _(aux|drafter|intermediate)_hidden_states(_buffer)? (visual|_mm)_token_mask _output _zero_expert_output
        _routing_replay_out prepare_finalize _prefill_metadata _query_seq_lens _cu_2(_[kq])? mm_prefix_range""",
    "addresses": r"\w*_ptrs",
    "derived at the first use from values that count": r"""
        bmm[12]_scale o_sf_scale _o_scale_float _global_hyperparameters _fp8_prefill_one_scale D_bf16_cache _tq_\w+
        _norm_weight_fp32 _freqs_cis _cached_arange _(arange|rope_by_thw|rot_pos_ids|abs_pos)_cache _cache_permute_indices
        _(audio_padding_toks|suppress_token_ids)_cache""",
}
_SCRATCH = re.compile("|".join(" ".join(_SCRATCH_BY_REASON.values()).split()))
_COUNTED_INTEGERS = re.compile(
    r"(\w*_)?(eps|epsilon|scale|scaling|factor|multiplier|cap|window|top_k|renormalize|neox_style)|(start|end)_layer"
)
"""All floats count. Other integers and flags are often counters, addresses, or numbers of devices."""
OF_EVERY_MODULE = frozenset(vars(nn.Module()))
_PLAIN = frozenset({int, bool, str, type(None)})

LAYER_CODE = ("vllm.model_executor.", "vllm.models.", "vllm.v1.attention.", "vllm.third_party.", "vllm.kernels.")
ENGINE_PACKAGES = frozenset({"vllm", "torch", "transformers", "transformers_modules"})
_CLOSED_PACKAGES = ENGINE_PACKAGES | sys.stdlib_module_names | {"kvledger", "ray", "triton", "flashinfer", "cutlass"}
"""Outside LAYER_CODE, their objects are configurations, connections and compilers, which lead to the whole process."""


class Content:
    """Tensors and facts by their paths. Equal replicas have equal paths."""

    def __init__(self) -> None:
        self.tensors: dict[str, torch.Tensor] = {}
        self.facts: dict[str, str] = {}
        self.obstacles: list[str] = []
        """Why a part of the model is missing here, as clauses for the log."""
        self._paths: dict[int, tuple[str, object]] = {}  # it keeps each object alive, so that no id comes twice

    def add_modules(self, modules: Mapping[str, nn.Module]) -> None:
        """Adds all of these modules but their parameters."""
        self._paths.update({id(module): (path, module) for path, module in modules.items()})
        for path, module in modules.items():
            self._add_module(path, module)

    def add(self, path: str, value: Any) -> None:
        if isinstance(value, torch.Tensor):
            self._add_tensor(path, value)
        elif isinstance(value, float):
            self.facts[path] = float(value).hex()
        elif isinstance(value, (list, tuple, dict)):
            self._add_items(path, value)
        elif isinstance(value, nn.Module):
            if self._is_new(path, value):
                self.add(path, value._parameters)
                self._add_module(path, value)
        elif type(value).__name__ == "CPUDNNLGEMMHandler":
            self._add_packed(path, value)
        elif _may_hold_weights(value) and self._is_new(path, value):
            self._add_attributes(path, _attributes(value))
            self._add_forward(path, value)

    def _is_new(self, path: str, value: object) -> bool:
        is_new = id(value) not in self._paths
        self._paths.setdefault(id(value), (path, value))
        return is_new

    def _add_tensor(self, path: str, tensor: Any) -> None:
        if hasattr(tensor, "partitions"):  # vLLM's SharedWeightParameter
            self.add(path, tensor.partitions)
        elif hasattr(tensor, "__tensor_flatten__"):  # a wrapper, as of TorchAO
            names, settings = tensor.__tensor_flatten__()
            self.facts[path] = f"{type(tensor).__name__} {tensor.dtype} {list(tensor.shape)}"
            self.add(path, {name: getattr(tensor, name) for name in names})
            self.add(f"{path} settings", settings)
        else:
            self.tensors[path] = tensor

    def _add_items(self, path: str, items: Any) -> None:
        if not isinstance(items, tuple) and not self._is_new(path, items):
            return
        pairs = items.items() if isinstance(items, dict) else enumerate(items)
        for place, (key, item) in enumerate(pairs):
            if type(item) not in _PLAIN:
                self.add(f"{path}.{key}" if isinstance(key, str) else f"{path}[{_index(key, place)}]", item)

    def _add_module(self, path: str, module: nn.Module) -> None:
        attributes = {name: value for name, value in vars(module).items() if name not in OF_EVERY_MODULE}
        # The function holds a packed copy. `weight` is then empty, or a stale copy that no forward reads.
        if getattr(attributes.get("cpu_linear"), "__closure__", None):
            self._add_packed(path, attributes["cpu_linear"])
        self.add_hooks(path, *module._forward_pre_hooks.values(), *module._forward_hooks.values())
        self.facts[path] = type(module).__qualname__
        self._add_forward(path, module)
        self._add_attributes(path, attributes | module._buffers)
        for name, parameter in sorted(module._parameters.items()):
            self._add_attributes(f"{path}.{name}", _attributes(parameter))  # bitsandbytes keeps its scales there
        for name, child in module._modules.items():
            if child is not None:
                self.add(f"{path}.{name}", child)
                self.facts[f"{path}.{name} is"] = self._paths[id(child)][0]  # a module may stand in several places

    def _add_packed(self, path: str, holder: object) -> None:
        """Nobody can read or write a packed copy. New weights need a new `holder`, so a mark on it shows an update."""
        self.obstacles.append(f"vLLM has packed {path} for the CPU")
        self.facts[f"{path} packed"] = vars(holder).setdefault("kvledger_mark", uuid.uuid4().hex)

    def _add_attributes(self, path: str, attributes: Mapping[str, Any]) -> None:
        for name, value in sorted(attributes.items()):
            if _is_scratch(name):
                continue
            if _counts_integers(name) and _is_integers(value):
                self.facts[f"{path}.{name}"] = repr(value)
            elif type(value) not in _PLAIN:
                self.add(f"{path}.{name}", value)

    def _add_forward(self, path: str, owner: object) -> None:
        """Plugins define and patch classes alike on all replicas. A function on one object is treated like a hook."""
        own = getattr(owner, "__dict__", {})
        for name in ("forward", "_forward_method"):
            function = own.get(name, getattr(type(owner), name, None))
            if function is None:
                continue
            if name in own and not _is_method_of(owner, function):
                self.add_hooks(path, function)
            self.facts[f"{path}.{name}()"] = repr(list(origins(function)))

    def add_hooks(self, path: str, *hooks: object) -> None:
        """A foreign hook may steer the model by any state of the process, so no digest can name its effect."""
        found = [origin for hook in hooks for origin in origins(hook)]
        foreign = [module for module, _ in found if module.partition(".")[0] not in ENGINE_PACKAGES]
        if foreign:
            self.obstacles.append(f"code of {foreign[0]} hooks or replaces the forward of {path}")
            self.facts[f"{path} hooks"] = self.facts.get(f"{path} hooks", "") + repr(found)


def origins(function: Any) -> Iterator[tuple[str, str]]:
    """The module and a description of the function, and of all that it wraps. `functools.wraps` falsifies `__module__`."""
    if isinstance(function, functools.partial):
        yield from origins(function.func)
    elif hasattr(function, "__code__"):
        module = _module_of(function)
        is_engine = module.partition(".")[0] in ENGINE_PACKAGES
        yield module, function.__code__.co_name if is_engine else text_of(function.__code__)
    else:
        yield type(function).__module__, type(function).__qualname__
    if hasattr(function, "__wrapped__"):
        yield from origins(function.__wrapped__)


def _module_of(function: Any) -> str:
    """vLLM generates the forward of a block of experts from Transformers. That code has no module."""
    is_generated = function.__code__.co_filename.endswith(".forward>")
    return str(function.__globals__.get("__name__", "vllm" if is_generated else "an unnamed module"))


def text_of(code: CodeType) -> str:
    """The text has no file name, address or order of a set, because those differ between replicas."""
    constants = [
        text_of(value) if isinstance(value, CodeType) else value
        for value in code.co_consts
        if not isinstance(value, frozenset)
    ]
    return f"{code.co_code.hex()} {code.co_names} {constants}"


def _is_method_of(owner: object, function: Any) -> bool:
    is_bound = getattr(function, "__self__", None) is owner
    return is_bound and getattr(type(owner), function.__name__, None) is function.__func__


def _attributes(value: object) -> dict[str, Any]:
    slots = [name for kind in type(value).__mro__ for name in vars(kind).get("__slots__", ()) if name != "__dict__"]
    return {name: getattr(value, name, None) for name in slots} | dict(getattr(value, "__dict__", {}))


def _index(key: object, place: int) -> str:
    """The text of another key may have an address, or the number of a device."""
    return str(key) if isinstance(key, int) else f"#{place}"


def _is_integers(value: object) -> bool:
    return all(isinstance(item, int) for item in (value if isinstance(value, tuple) else [value]))


@functools.cache
def _is_scratch(name: str) -> bool:
    return _SCRATCH.fullmatch(name) is not None


@functools.cache
def _counts_integers(name: str) -> bool:
    return _COUNTED_INTEGERS.fullmatch(name) is not None


def _may_hold_weights(value: object) -> bool:
    module = type(value).__module__
    is_foreign = module.partition(".")[0] not in _CLOSED_PACKAGES
    return is_foreign or module.startswith(LAYER_CODE) or isinstance(value, SimpleNamespace)
