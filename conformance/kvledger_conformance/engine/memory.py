"""KV memory of the ranks, and which block an address belongs to."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import torch

from kvledger_conformance.engine import compat
from kvledger_conformance.engine.hooks import Hooks, attach
from kvledger_conformance.store.world import World
from kvledger_conformance.stream import Stream

GARBAGE = -0x4111_1111_4111_1111
"""No right cell is negative. As float32, these are two finite numbers."""


@dataclass
class Rank:
    """One rank: its connector and its KV cache. A token has a cell of 8 bytes in each layer and KV head."""

    index: int
    connector: Any
    hooks: Hooks
    tensors: dict[str, torch.Tensor]
    """What the connector got, by layer."""
    cells: dict[tuple[int, int], Any] = field(default_factory=dict)
    """By layer and head: (blocks, tokens of a block)."""
    stream: Stream = field(default_factory=Stream)
    layers: dict[str, Any] = field(default_factory=dict)
    """The model's layers, as a forward context has them."""
    client: str = ""
    """Its name in the world."""

    @classmethod
    def build(cls, index: int, connector: Any, config: Any, shape: compat.Shape, world: World) -> "Rank":
        """Allocate the caches and hand them to the connector. The caller acts as this rank.

        As in vLLM, the layers of several cache groups lie on one another: a block belongs to one group at a time.
        """
        places, client = shape.places_of(index), world.caller()
        size = (shape.num_blocks, shape.rank_heads, shape.slots, shape.cell_floats)
        memory = torch.full((1 + max(places.values(), default=0), *size), GARBAGE, dtype=torch.int64)
        parts = list(memory) if compat.ONE_ALLOCATION else [part.clone() for part in memory]
        whole = [memory] if compat.ONE_ALLOCATION else parts
        world.memory += [(one.data_ptr(), one.nbytes, client) for one in whole if places]
        tensors = {shape.layers[x]: compat.layer_view(parts[at], state=shape.is_state(x)) for x, at in places.items()}
        drafts = {shape.layers[x] for x in places if shape.is_draft(x)}
        layers = {
            name: SimpleNamespace(layer_name=name, kv_cache=view, is_draft_layer=name in drafts)
            for name, view in tensors.items()
        }
        config.compilation_config.static_forward_context = layers
        cells = {
            (layer, head): parts[at].numpy()[:, i, :, 0]
            for layer, at in places.items()
            for i, head in enumerate(shape.heads_of(index, layer))
        }
        return cls(index, connector, attach(connector, config, tensors), tensors, cells, layers=layers, client=client)

    def blocks_at(self, segments: Sequence[Sequence[tuple[int, int]]]) -> set[int]:
        """Blocks whose cells these (address, size) pairs touch; empty for staging memory."""
        found: set[int] = set()
        for tensor in self.tensors.values():
            base, size = tensor.data_ptr(), tensor.nbytes
            step = size // tensor.shape[0]
            for address, length in (pair for one in segments for pair in one):
                first, end = max(address - base, 0), min(address - base + length, size)
                if first < end:
                    found.update(range(first // step, (end - 1) // step + 1))
        return found

    def spoil(self, blocks: Sequence[int]) -> None:
        """Other traffic writes these blocks."""
        for layer in self.cells.values():
            layer[list(blocks)] = GARBAGE
