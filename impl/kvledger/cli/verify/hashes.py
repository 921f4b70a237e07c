"""Compares what the ranks held when a hit began. Pure: no engine, no store, no clock."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvledger.cache.samples import LayerSample, Sample, differing_layer

MOST_NAMED_BLOCKS = 8


@dataclass(frozen=True, slots=True)
class Layer:
    """One layer of a hit on one rank."""

    hashes: dict[int, str]
    """By the block's number in the prompt, from 0 on. Blocks before a window or before the last state have none."""
    sample: NDArray[Any]
    """Values from the last block: float32 numbers, or the bytes of a packed cache."""

    @classmethod
    def from_rank(cls, said: dict[str, Any]) -> "Layer":
        hashes = dict(zip(said["blocks"], said["hashes"], strict=True))
        return cls(hashes, np.array(said["sample"], dtype=said["sample_type"]))


Held = Sequence[dict[str, Layer]]
"""What the ranks held when one hit began: for each rank, its layers by name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WrongBlocks:
    """The blocks of one layer that a tier has filled with other bytes than the local prefix cache had."""

    tier: str
    """Either `memory` or `disk`."""
    rank: int
    layer: str
    blocks: list[int]
    """Numbered from 0."""

    def describe(self) -> str:
        named = ", ".join(map(str, self.blocks[:MOST_NAMED_BLOCKS]))
        if len(self.blocks) > MOST_NAMED_BLOCKS:
            named += f" and {len(self.blocks) - MOST_NAMED_BLOCKS} more"
        noun = "block" if len(self.blocks) == 1 else "blocks"
        return f"rank {self.rank}, layer {self.layer}, {noun} {named} (from {self.tier})"


def count_blocks(held: Held) -> int:
    """Each block counts once for each layer and rank."""
    return sum(len(layer.hashes) for layers in held for layer in layers.values())


def is_blank(held: Held) -> bool:
    """Whether the ranks saw nothing but zeros. Erased memory would then pass for a load."""
    return not any(layer.sample.any() for layers in held for layer in layers.values())


def wrong_blocks(tier: str, own: Held, loaded: Sequence[Held]) -> list[WrongBlocks]:
    """The blocks of the own hit that one of the `loaded` hits lacks, or has with other bytes."""
    found = []
    for rank, layers in enumerate(own):
        for name, layer in layers.items():
            theirs = [held[rank][name].hashes if name in held[rank] else {} for held in loaded]
            if all(hashes == layer.hashes for hashes in theirs):
                continue
            sources = _replicas_of(layer, name, own)
            blocks = [block for block in layer.hashes if not all(_is_right(block, one, sources) for one in theirs)]
            if blocks:
                found.append(WrongBlocks(tier=tier, rank=rank, layer=name, blocks=blocks))
    return found


def _is_right(block: int, hashes: dict[int, str], sources: Sequence[Layer]) -> bool:
    return block in hashes and any(hashes[block] == source.hashes.get(block) for source in sources)


def _replicas_of(layer: Layer, name: str, own: Held) -> list[Layer]:
    """This layer on all ranks that have computed the same values apart from rounding. The store has the bytes of only one.

    The values decide, and not kvledger's own list of replicas, because a mistake in that list is among the faults to find.
    """
    mine = _as_sample(layer)
    candidates = [layers[name] for layers in own if name in layers]
    return [other for other in candidates if differing_layer(mine, _as_sample(other)) is None]


def _as_sample(layer: Layer) -> Sample:
    return Sample(group=0, rank=0, layers=(LayerSample("", layer.sample),))
