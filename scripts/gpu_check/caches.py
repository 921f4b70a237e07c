"""KV caches as vLLM allocates them for Llama 3.1 70B: one buffer, and a view [blocks, heads, tokens, content] per layer."""

import math
from collections.abc import Sequence

import torch

from bench import simulated_kv

ORDERS = ("LBNHC", "BLHNC")
"""vLLM's names of layouts: Layers, Blocks, Heads, N tokens and Content, outermost first."""
DTYPES = {"bf16": torch.bfloat16, "fp8": torch.float8_e4m3fn}
LAYERS, TOKENS = 80, 16
CONTENT = {"cuda": 256, "cpu": 16}
"""Numbers for K and V of one head and token."""


def finish(device: torch.device) -> None:
    """Wait for this thread's stream, but not for the streams of the threads."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()


class Cache:
    """A cache whose bytes are bf16 values that pack as real KV does. With one head, it is that of one rank of eight."""

    def __init__(self, device: torch.device, order: str, blocks: int, dtype: str = "bf16", heads: int = 1) -> None:
        sizes = {"L": LAYERS, "B": blocks, "H": heads, "N": TOKENS, "C": CONTENT[device.type] * DTYPES[dtype].itemsize}
        shape = [sizes[letter] for letter in order]
        period = simulated_kv.memory([simulated_kv.TOKENS * 2 * simulated_kv.HEAD_SIZE], torch.bfloat16)
        values, size = period.to(device).view(torch.uint8), math.prod(shape)
        memory = values.repeat(math.ceil(size / len(values)))[:size].view(shape)
        self.device = device
        self.blocks = memory.permute([order.index(letter) for letter in "BLHNC"])
        self.layers = {f"layer{n}": self.blocks[:, n].view(DTYPES[dtype]) for n in range(LAYERS)}
        finish(device)

    def wrong(self, blocks: Sequence[int], expected: torch.Tensor | int) -> int:
        """How many of these blocks differ from what is expected."""
        return int((self.blocks[list(blocks)] != expected).flatten(1).any(dim=1).sum())
