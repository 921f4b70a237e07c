"""The values in the caches of simulated models. They pack as real bf16 KV does; constant or random bytes would not."""

import functools
from collections.abc import Sequence

import torch

HEAD_SIZE = 128
SPREAD, KEY_SCALE = 0.5, 2.0
"""The standard deviation of the logarithm of a channel's scale, and how much larger keys are than values.

With these, zstd and packing gain as much as they do with the KV of SmolLM2 and GPT-2.
"""
TOKENS = 4099
"""A prime, so that neighbouring blocks differ."""


def channel_scales() -> torch.Tensor:
    """For the keys or the values of one head. They are quantiles, because so few random scales would miss their spread."""
    quantiles = (torch.randperm(HEAD_SIZE, generator=torch.Generator().manual_seed(0)) + 0.5) / HEAD_SIZE
    return torch.exp(SPREAD * torch.special.ndtri(quantiles))


@functools.cache
def _values() -> torch.Tensor:
    normal = torch.randn(TOKENS, 2, HEAD_SIZE, generator=torch.Generator().manual_seed(0))
    normal[:, 0] *= KEY_SCALE
    return (normal * channel_scales()).flatten().to(torch.bfloat16)


def memory(size: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
    """A tensor whose bytes are such bf16 values. They are finite as float32, too."""
    made = torch.empty(size, dtype=dtype)
    for piece in made.view(-1).view(torch.bfloat16).split(len(_values())):
        piece.copy_(_values()[: len(piece)])
    return made
