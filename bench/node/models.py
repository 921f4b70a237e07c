"""One of eight ranks of three published models, with bf16 KV."""

from dataclasses import dataclass

CELL_BYTES = 8
"""What a token takes in a layer of the simulated cache."""


@dataclass(frozen=True, slots=True)
class Model:
    """`cell_bytes`: what a token really takes in a layer. With a `window`, each second layer has that sliding window."""

    title: str
    layers: int
    cell_bytes: int
    latent: bool = False
    window: int | None = None
    state: bool = False
    """Whether each second layer has a recurrent state, which is as large as a block."""

    @property
    def shrink(self) -> int:
        """Real objects are so many times as large as the simulated objects."""
        return self.cell_bytes // CELL_BYTES


MODELS = {
    "dense": Model("Llama 3.1 70B", layers=80, cell_bytes=512),
    "mla": Model("DeepSeek V3", layers=61, cell_bytes=1152, latent=True),
    "windows": Model("gpt-oss 120B", layers=36, cell_bytes=256, window=128),
}
