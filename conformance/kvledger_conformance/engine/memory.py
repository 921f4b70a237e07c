"""KV memory of the ranks, and which block an address belongs to."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from kvledger_conformance.engine.compat import Shape
from kvledger_conformance.engine.hooks import Hooks, attach
from kvledger_conformance.engine.oracle import LAYERS
from kvledger_conformance.store.world import World
from kvledger_conformance.stream import Stream

GARBAGE = -7


@dataclass
class Rank:
    """One rank: its connector and its KV cache, (blocks, tokens per block) of 8-byte cells per layer and KV head."""

    index: int
    connector: Any
    hooks: Hooks
    tensors: dict[str, torch.Tensor]
    cells: dict[tuple[int, int], Any] = field(default_factory=dict)
    """By layer and head."""
    stream: Stream = field(default_factory=Stream)

    @classmethod
    def build(cls, index: int, connector: Any, config: Any, shape: Shape, world: World) -> "Rank":
        """Allocate and hand the caches to the connector. As in vLLM, layers of several cache groups lie on one another: a
        block belongs to one group at a time."""
        places = {layer: place for layers in shape.groups.values() for place, layer in enumerate(layers)}
        here, heads = shape.layers_of(shape.place_of(index)[0]), shape.heads_of(index)
        size = (shape.num_blocks, shape.slots) if len(heads) == 1 else (shape.num_blocks, len(heads), shape.slots, 1)
        memory = [torch.full(size, GARBAGE, dtype=torch.int64) for _ in range(1 + max(places.values()))]
        world.memory += [(one.data_ptr(), one.nbytes, f"rank{index}") for one in memory]
        tensors = {LAYERS[layer]: memory[places[layer]] for layer in here}
        hooks = attach(connector, config, tensors)
        by_head = [t.view(shape.num_blocks, len(heads), shape.slots).numpy() for t in tensors.values()]
        cells = {(x, head): one[:, i] for x, one in zip(here, by_head, strict=True) for i, head in enumerate(heads)}
        return cls(index, connector, hooks, tensors, cells)

    def blocks_at(self, segments: Sequence[Sequence[tuple[int, int]]]) -> set[int]:
        """Blocks whose cells these (address, size) pairs touch; empty for staging memory."""
        found: set[int] = set()
        for tensor in self.tensors.values():
            base, size = tensor.data_ptr(), tensor.nbytes
            step = size // tensor.shape[0]
            for address, length in (pair for one in segments for pair in one):
                if base <= address < base + size:
                    found.update(range((address - base) // step, (address - base + length - 1) // step + 1))
        return found

    def spoil(self, blocks: Sequence[int]) -> None:
        """Other traffic writes these blocks."""
        for layer in self.cells.values():
            layer[list(blocks)] = GARBAGE
