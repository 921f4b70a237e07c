"""Reads a rank's weights, and names them by their content."""

# ruff: noqa: SLF001 - torch has no public view of hooks, and a module may override `named_parameters`

import bisect
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import xxhash
from torch import nn

from kvledger.identity.foreign_code import Patch, running_patches
from kvledger.identity.model_content import Content
from kvledger.identity.tensor_digest import digests_of

_ALLOCATORS = {"vllm.device_allocator.cumem": "CuMemAllocator", "vllm.device_allocator.xpumem": "XpuMemAllocator"}
_READABLE_OFFLOADERS = ("NoopOffloader", "UVAOffloader")
_BY_SLOT = ("_stacked", "adapter_enabled", "full_module_enabled")
"""The ends of the names under which vLLM's LoRA layers keep tensors with one entry for each slot."""


class UnreadableError(Exception):
    """Nothing can be read. The message is a clause for the log."""


class AdapterDigests(NamedTuple):
    """vLLM keeps an adapter on the host, and copies it into a slot on the device while requests use it."""

    on_host: str
    whole: str
    """This also covers the slot. It equals `on_host` while the adapter has no slot."""

    def matches(self, other: "AdapterDigests") -> bool:
        """Whether the adapter is the same, although it may have entered or left its slot."""
        both_have_slots = self.whole != self.on_host and other.whole != other.on_host
        return self == other if both_have_slots else self.on_host == other.on_host


class Reading(NamedTuple):
    """The digests of what a rank holds."""

    parameters: str = ""
    """Serving never changes these."""
    others: str = ""
    """All else that decides the KV, and any scratch that is not known as such."""
    buffers: str = ""
    """The part of `others` that a checkpoint can hold: the persistent buffers."""
    facts: str = ""
    """The part of `others` that is no tensor: classes, code and numbers."""
    adapters: Mapping[int, AdapterDigests] = {}
    """By `lora_int_id`."""
    size: int = 0
    """The bytes that were read."""
    unreadable: str = ""
    """Why some weights cannot be read, as a clause for the log. The digests cover the rest."""
    has_failed: bool = False
    """Nothing was read, for the reason in `unreadable`."""
    patches: frozenset[Patch] = frozenset()


def read_weights(worker: Any, *, with_parameters: bool = True) -> Reading:
    """Runs in a rank whose weights are awake. It never raises."""
    try:
        parameters, others, buffers = contents_of(worker)
        facts = Content()
        facts.facts = others.facts
        digests, size = _digests([parameters if with_parameters else Content(), others, buffers, facts])
        patches = running_patches(worker)
    except Exception as error:  # noqa: BLE001 - an error in a rank would end the engine
        return _failure(error)
    of_parameters, of_others, of_buffers, of_facts = digests
    obstacle = next(iter(parameters.obstacles + others.obstacles), "")
    return Reading(of_parameters, of_others, of_buffers, of_facts, size=size, unreadable=obstacle, patches=patches)


def read_adapters(worker: Any, numbers: Collection[int] | None = None) -> Reading:
    """Like `read_weights`, for the adapters with these numbers, or for all."""
    try:
        adapters = _adapters_of(worker.get_model(), numbers)
        digests, size = _digests([content for pair in adapters.values() for content in pair])
    except Exception as error:  # noqa: BLE001 - an error in a rank would end the engine
        return _failure(error)
    pairs = map(AdapterDigests, digests[::2], digests[1::2])
    return Reading(adapters=dict(zip(adapters, pairs, strict=True)), size=size)


def _failure(error: Exception) -> Reading:
    cause = str(error) if isinstance(error, UnreadableError) else f"reading them failed with {error!r}"
    return Reading(unreadable=cause, has_failed=True)


def contents_of(worker: Any) -> tuple[Content, Content, Content]:
    """What the digests `parameters`, `others` and `buffers` cover, for the model and its draft."""
    modules = dict(worker.get_model().named_modules(prefix="model"))
    if isinstance(draft := worker.get_draft_model(), nn.Module):
        modules.update(draft.named_modules(prefix="draft"))

    others = Content()
    for hooks in (nn.modules.module._global_forward_pre_hooks, nn.modules.module._global_forward_hooks):
        others.add_hooks("every module", *hooks.values())
    others.add_modules(modules)
    _drop_unused(others, modules)

    parameters = Content()
    buffers = Content()
    moving, parameters.obstacles = _moving_modules(worker, modules.values())
    if worker.model_config.is_moe and worker.parallel_config.data_parallel_size > 1:
        parameters.obstacles.append("other data-parallel engines hold a part of the experts")
    staying = {path: module for path, module in modules.items() if module not in moving}
    for path, module in staying.items():
        parameters.add(path, module._parameters)
    _drop_views_of_mapped(others, parameters)
    for path, module in staying.items():
        persistent = [f"{path}.{name}" for name in module._buffers.keys() - module._non_persistent_buffers_set]
        buffers.tensors |= {name: others.tensors[name] for name in persistent if name in others.tensors}
    return parameters, others, buffers


def _moving_modules(worker: Any, modules: Iterable[nn.Module]) -> tuple[set[nn.Module], list[str]]:
    """The modules whose parameters vLLM overwrites while it serves, and the reasons."""
    from vllm.model_executor.offloader.base import get_offloader

    roots = []
    reasons = []
    if worker.parallel_config.enable_eplb:
        roots += [module for module in modules if hasattr(module, "get_expert_weights")]
        reasons.append("the load balancer moves experts between the ranks")
    offloader = get_offloader()
    if (name := type(offloader).__name__) not in _READABLE_OFFLOADERS:
        reason = f"{name} lets layers share the memory of their parameters"
        if not hasattr(offloader, "module_offloaders"):
            raise UnreadableError(reason)
        roots += [layer.module for layer in offloader.module_offloaders]
        reasons.append(reason)
    return {module for root in roots for module in root.modules()}, reasons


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


def _drop_views_of_mapped(others: Content, parameters: Content) -> None:
    """Drops all views of host parameters that the GPU maps, such as Engram tables. `parameters` covers these bytes.

    CUDA gives mapped memory the same address on the host and on the GPU.
    """
    on_host = [tensor for tensor in parameters.tensors.values() if tensor.is_cpu and tensor.is_contiguous()]
    if not on_host:
        return
    gpu_views = _Memory(_span_of(tensor) for tensor in others.tensors.values() if tensor.is_cuda)
    mapped = _Memory(_span_of(tensor) for tensor in on_host if gpu_views.holds(tensor))
    for path, tensor in list(others.tensors.items()):
        if mapped.holds_all(tensor):
            del others.tensors[path]


def _span_of(tensor: torch.Tensor) -> tuple[int, int]:
    """The address of the first element, and the bytes up to the end of the last element."""
    if not tensor.numel():
        return tensor.data_ptr(), 0
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr(), (last + 1) * tensor.itemsize


def _adapters_of(model: nn.Module, numbers: Collection[int] | None) -> dict[int, tuple[Content, Content]]:
    """What the two `AdapterDigests` cover."""
    manager = getattr(model, "lora_manager", None)
    if manager is None:
        return {}
    contents = {}
    for number, adapter in manager.list_adapters().items():  # `get_adapter` would change the order of eviction
        if numbers is not None and number not in numbers:
            continue
        whole = _host_copy_of(adapter)
        if number in manager.lora_index_to_id:
            slot = manager.lora_index_to_id.index(number)
            whole.add("slot", {name: _slot_of(layer, slot) for name, layer in manager.modules.items()})
        contents[number] = (_host_copy_of(adapter), whole)
    return contents


def _host_copy_of(adapter: Any) -> Content:
    content = Content()
    for name, weights in adapter.loras.items():
        content.add(f"adapter.{name}", (weights.lora_a, weights.lora_b))
        content.facts[f"adapter.{name}"] = repr(weights.scaling)
    for name, saved in adapter.modules_to_save.items():
        content.add(f"saved.{name}", (saved.weight, saved.bias))
    return content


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
        self._starts = [-1]
        self._ends = [-1]
        for start, size in sorted(spans):
            if start <= self._ends[-1]:
                self._ends[-1] = max(self._ends[-1], start + size)
            else:
                self._starts.append(start)
                self._ends.append(start + size)

    def holds(self, tensor: torch.Tensor) -> bool:
        """Whether the tensor begins in this memory."""
        return self._bytes_from(tensor.data_ptr()) > 0

    def holds_all(self, tensor: torch.Tensor) -> bool:
        return self.holds(tensor) and _span_of(tensor)[1] <= self._bytes_from(tensor.data_ptr())

    def _bytes_from(self, address: int) -> int:
        return self._ends[bisect.bisect_right(self._starts, address) - 1] - address
