"""Published models, with the sizes that `docs/reference/models.md` has measured for them."""

from dataclasses import dataclass

from bench.replay.arrival import BLOCK_TOKENS


@dataclass(frozen=True, slots=True)
class Model:
    """`end_mib` is what a prompt's end adds to the store. That is a recurrent state, unless the model has a `window`."""

    title: str
    token_kib: float
    end_mib: float
    sizes_gib: tuple[int, ...]
    """The stores that a replay tries."""
    window: int = 0
    block_bytes: int = 8704
    """Of a shrunk block. vLLM fits the blocks of a model with recurrent state to the state, so they can have any size. This
    size lies halfway between two sizes of Mooncake's allocator."""
    bf16: bool = True
    """Whether attention's KV has that type."""

    def blocks_in(self, mib: float) -> int:
        """How many of a trace's blocks of full attention have so many MiB."""
        return round(mib * 1024 / (self.token_kib * BLOCK_TOKENS))


FIVE_FOURTHS = 20 << 10
"""For real objects of 5 × 2ⁿ bytes, which Mooncake rounds up by the same share. At half the size, headers would change that."""
MODELS = {
    "llama": Model("Llama 3.1 70B", 320, 0, (512, 768, 1024, 1536, 2048), block_bytes=FIVE_FOURTHS),
    "qwen3.5": Model("Qwen3.5 397B", 32, 185.3, (64, 128, 256)),
    "kimi-k3": Model("Kimi K3", 27, 428.6, (64, 128, 256)),
    "nemotron-3": Model("Nemotron 3 Super", 4, 162.3, (16, 32, 64), bf16=False),
    "gemma-4": Model("Gemma 4 31B", 80, 800, (256, 512, 1024), window=1024, block_bytes=FIVE_FOURTHS),
}
