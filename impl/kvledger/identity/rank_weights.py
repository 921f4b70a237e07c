"""Reads a rank's weights, and names them by their content."""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import torch
import xxhash


class Reading(NamedTuple):
    """What a rank holds. If `unreadable` is set, the other fields are empty."""

    parameters: str = ""
    """The digest of the parameters. Serving never changes it."""
    others: str = ""
    """The digest of all else that decides the KV."""
    adapters: Mapping[int, str] = {}
    """The digest of each adapter, by its `lora_int_id`."""
    size: int = 0
    """The bytes that were read."""
    unreadable: str = ""
    """Why the weights cannot be read, as a clause for the log."""


def read_weights(worker: Any, *, only_adapters: bool = False) -> Reading:
    """Runs in a rank whose weights are awake. It never raises."""
    try:
        return _read(worker, only_adapters)
    except Exception as error:
        return Reading(unreadable=f"reading them failed with {error!r}")


def _read(worker: Any, only_adapters: bool) -> Reading:
    model = worker.get_model()
    manager = getattr(model, "lora_manager", None)
    held = {} if manager is None else manager.list_adapters()
    adapters = {
        number: _digest((name, half) for name, lora in adapter.loras.items() for half in (lora.lora_a, lora.lora_b))
        for number, adapter in held.items()
    }
    if only_adapters:
        return Reading(adapters=adapters)
    if any(getattr(getattr(module, "cpu_linear", None), "__closure__", None) for module in model.modules()):
        return Reading(unreadable="vLLM has packed them for the CPU")
    size = sum(parameter.nbytes for parameter in model.parameters())
    return Reading(_digest(model.named_parameters()), _digest(model.named_buffers()), adapters, size)


def _digest(tensors: Iterable[tuple[str, Any]]) -> str:
    digest = xxhash.xxh3_128()
    for name, value in tensors:
        for tensor in value if isinstance(value, list) else [value]:
            if tensor is not None:
                digest.update(f"{name} {tensor.shape} {tensor.dtype}".encode())
                digest.update(tensor.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy())
    return digest.hexdigest()
