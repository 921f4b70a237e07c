"""Sorts the tensors that vLLM registers on a rank into the cache groups that are stored."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from kvledger.cache.groups import GroupPlan
from kvledger.errors import UnsupportedError

if TYPE_CHECKING:
    import torch


PLACE_BYTES = 16
"""Of a head in an object of a rank without layers."""


def stored_layers(
    plan: GroupPlan, kv_caches: "Mapping[str, torch.Tensor]", heads: int = 1
) -> "dict[int, dict[str, torch.Tensor]]":
    """The layers of each group, by its number, in the group's order; for one without layers on this rank, as pipeline
    parallelism may have it, a place holder: so every rank has an object of each block, and nobody need know which have none.

    A layer outside the groups that lies on a layer of one (same address, same strides) shares its KV, as in Gemma 3n, and
    is stored with it.

    Raises:
        UnsupportedError: a layer outside the groups has a cache of its own.
    """
    stored = {g.index: {name: kv_caches[name] for name in g.layer_names if name in kv_caches} for g in plan.groups}
    names = {name for layers in stored.values() for name in layers}
    places = {(kv_caches[name].data_ptr(), kv_caches[name].stride()) for name in names}
    others = [
        name
        for name, tensor in kv_caches.items()
        if name not in names | plan.other_layers and (tensor.data_ptr(), tensor.stride()) not in places
    ]
    if others:
        raise UnsupportedError(
            field="kv_caches",
            value=sorted(others)[:4],
            remedy="layers with a cache of their own outside the KV cache groups are not supported",
        )
    return {index: layers or {"none": _place_holder(plan, kv_caches, heads)} for index, layers in stored.items()}


def _place_holder(plan: GroupPlan, kv_caches: "Mapping[str, torch.Tensor]", heads: int) -> "torch.Tensor":
    """A cache of `heads` heads without content, where the others are."""
    import torch

    device = next((tensor.device for tensor in kv_caches.values()), None)
    return torch.zeros((plan.num_blocks, heads, 1, PLACE_BYTES), dtype=torch.uint8, device=device)
