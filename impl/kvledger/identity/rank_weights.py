"""Reads a rank's weights, and names them by their content."""

# ruff: noqa: SLF001 - torch has no public view of hooks, and a module may override `named_parameters`

import bisect
import itertools
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import xxhash
from torch import nn

from kvledger.identity.model_content import Content, UnreadableError, check_hooks
from kvledger.identity.tensor_digest import digests_of

_ALLOCATORS = {"vllm.device_allocator.cumem": "CuMemAllocator", "vllm.device_allocator.xpumem": "XpuMemAllocator"}
_READABLE_OFFLOADERS = ("NoopOffloader", "UVAOffloader")
_BY_SLOT = ("_stacked", "adapter_enabled", "full_module_enabled")
"""The ends of the names under which vLLM's LoRA layers keep tensors with one entry for each slot."""


class Reading(NamedTuple):
    """What a rank holds. If `unreadable` is set, the other fields are empty."""

    parameters: str = ""
    """The digest of the parameters. Serving never changes it."""
    others: str = ""
    """The digest of all else that decides the KV."""
    adapters: Mapping[int, str] = {}
    """The digest of each adapter, by its `lora_int_id`. It changes when the adapter enters or leaves the device."""
    size: int = 0
    """The bytes that were read."""
    unreadable: str = ""
    """Why the weights cannot be read, as a clause for the log."""


def read_weights(worker: Any, *, only_adapters: bool = False) -> Reading:
    """Runs in a rank whose weights are awake. It never raises."""
    try:
        return _read(worker, only_adapters)
    except UnreadableError as error:
        return Reading(unreadable=str(error))
    except Exception as error:  # noqa: BLE001 - an error in a rank would end the engine
        return Reading(unreadable=f"reading them failed with {error!r}")


def _read(worker: Any, only_adapters: bool) -> Reading:
    if worker.parallel_config.enable_eplb:
        raise UnreadableError("the load balancer moves experts between the ranks")
    if worker.model_config.is_moe and worker.parallel_config.data_parallel_size > 1:
        raise UnreadableError("other data-parallel engines hold a part of the experts")
    adapters = _adapters_of(worker.get_model())
    of_models = () if only_adapters else contents_of(worker)
    digests, size = _digests([*adapters.values(), *of_models])
    by_number = dict(zip(adapters, digests, strict=False))
    parameters, others = digests[len(adapters) :] or ("", "")
    return Reading(parameters, others, by_number, size)


def contents_of(worker: Any) -> tuple[Content, Content]:
    """The parameters of the model and of its draft, and all else that they compute with."""
    from vllm.model_executor.offloader.base import get_offloader

    offloader = type(get_offloader()).__name__
    if offloader not in _READABLE_OFFLOADERS:
        raise UnreadableError(f"{offloader} lets layers share the memory of their parameters")
    for hooks in (nn.modules.module._global_forward_pre_hooks, nn.modules.module._global_forward_hooks):
        check_hooks("every module", *hooks.values())
    modules = dict(worker.get_model().named_modules(prefix="model"))
    if isinstance(draft := worker.get_draft_model(), nn.Module):
        modules.update(draft.named_modules(prefix="draft"))
    parameters = Content()
    for path, module in modules.items():
        parameters.add(path, module._parameters)
    others = Content()
    others.add_modules(modules)
    _drop_unused(others, modules)
    return parameters, others


def _drop_unused(others: Content, modules: Mapping[str, nn.Module]) -> None:
    """Drops views of the KV cache, whatever their names are, and the placeholders of parts that vLLM has not loaded."""
    caches = Content()
    for path, module in modules.items():
        caches.add(path, vars(module).get("kv_cache"))
    storages = [tensor.untyped_storage() for tensor in caches.tensors.values() if not tensor.is_meta]
    spans = [(storage.data_ptr(), storage.nbytes()) for storage in storages]
    spans += [(address, data.handle[1]) for address, data in _allocations().items() if data.tag == "kv_cache"]
    kv_cache = _Memory(spans)
    buffers = {id(buffer) for module in modules.values() for buffer in module._buffers.values()}
    for path, tensor in list(others.tensors.items()):
        is_placeholder = tensor.is_meta and id(tensor) not in buffers
        if is_placeholder or not tensor.numel() or kv_cache.holds(tensor):
            del others.tensors[path]


def _adapters_of(model: nn.Module) -> dict[int, Content]:
    manager = getattr(model, "lora_manager", None)
    if manager is None:
        return {}
    contents = {}
    for number, adapter in manager.list_adapters().items():  # `get_adapter` would change the order of eviction
        content = Content()
        for name, weights in adapter.loras.items():
            content.add(f"adapter.{name}", (weights.lora_a, weights.lora_b))
            content.facts[f"adapter.{name}"] = repr(weights.scaling)
        for name, whole in adapter.modules_to_save.items():
            content.add(f"saved.{name}", (whole.weight, whole.bias))
        if number in manager.lora_index_to_id:
            slot = manager.lora_index_to_id.index(number)
            content.add("slot", {name: _slot_of(layer, slot) for name, layer in manager.modules.items()})
        contents[number] = content
    return contents


def _slot_of(layer: nn.Module, slot: int) -> dict[str, list[torch.Tensor]]:
    stacks = {name: value for name, value in vars(layer).items() if name.endswith(_BY_SLOT)}
    if "w2_lora_a_stacked" in stacks:  # a layer of experts has views of its stacks under these names, in another order
        stacks.pop("lora_a_stacked", None)
        stacks.pop("lora_b_stacked", None)
    return {
        name: [stack[slot] for stack in ([value] if isinstance(value, torch.Tensor) else value)]
        for name, value in stacks.items()
    }


def _digests(contents: Sequence[Content]) -> tuple[list[str], int]:
    """The digest of each content, and the bytes read."""
    named = [pair for content in contents for pair in sorted(content.tensors.items())]
    _check_memory(named)
    of_tensors, size = digests_of([tensor for _, tensor in named])
    remaining = iter(of_tensors)
    digests = []
    for content in contents:
        tensors = [(path, next(remaining)) for path in sorted(content.tensors)]
        text = repr((tensors, sorted(content.facts.items())))
        digests.append(xxhash.xxh3_128_hexdigest(text.encode()))
    return digests, size


def _check_memory(tensors: Iterable[tuple[str, torch.Tensor]]) -> None:
    """A read of unmapped memory ends the rank. An extension may put memory to sleep without telling the engine."""
    asleep = _Memory((address, data.handle[1]) for address, data in _allocations().items() if data.is_asleep)
    for path, tensor in tensors:
        if not tensor.numel():
            continue
        if tensor.is_meta or not tensor.untyped_storage().data_ptr():
            raise UnreadableError(f"{path} has no memory, as in the middle of a reload")
        if asleep.holds(tensor):
            raise UnreadableError(f"the memory of {path} sleeps")


def _allocations() -> dict[int, Any]:
    """The memory of vLLM's sleep mode, by address. Only an engine with that mode has imported an allocator."""
    for module, name in _ALLOCATORS.items():
        if module in sys.modules and (allocator := getattr(sys.modules[module], name).instance):
            return dict(allocator.pointer_to_data)
    return {}


class _Memory:
    """Spans of memory, each with its address and size. They may overlap."""

    def __init__(self, spans: Iterable[tuple[int, int]]) -> None:
        ordered = sorted(spans)
        self._starts = [start for start, _ in ordered]
        self._ends = list(itertools.accumulate((start + size for start, size in ordered), max, initial=0))

    def holds(self, tensor: torch.Tensor) -> bool:
        address: int = tensor.data_ptr()
        return address < self._ends[bisect.bisect_right(self._starts, address)]
