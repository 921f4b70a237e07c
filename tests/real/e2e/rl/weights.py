"""A tiny Llama, and the random weights, adapters and prompts of a training run."""

import json
import random
from pathlib import Path

import torch
from safetensors.torch import save_file

WIDTH = 128
VOCABULARY = 256
LAYERS = 2
CONFIG = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": WIDTH,
    "intermediate_size": WIDTH,
    "num_hidden_layers": LAYERS,
    "num_attention_heads": 2,
    "vocab_size": VOCABULARY,
    "max_position_embeddings": 8192,
}
MATRICES = ("self_attn.q", "self_attn.k", "self_attn.v", "self_attn.o", "mlp.gate", "mlp.up", "mlp.down")
ADAPTER_CONFIG = {"r": 8, "lora_alpha": 8, "target_modules": ["v_proj"], "peft_type": "LORA"}
ADAPTER_FILE = "adapter_model.safetensors"
BLOCK = 32
FULL_HIT = 5 * BLOCK
"""The tokens of a prompt's whole blocks."""


class Run:
    """Each call draws something new. So tests with different seeds can share engines and a store."""

    def __init__(self, seed: str, folder: Path) -> None:
        self.folder = folder
        self._random = random.Random(seed)
        self._generator = torch.Generator().manual_seed(self._random.getrandbits(32))

    def prompt(self) -> list[int]:
        return self._random.choices(range(VOCABULARY), k=FULL_HIT + 5)

    def tensors(self) -> dict[str, torch.Tensor]:
        tensors = {"model.norm.weight": 1 + self._draw(WIDTH)}
        for name in ("model.embed_tokens", "lm_head"):
            tensors[f"{name}.weight"] = self._draw(VOCABULARY, WIDTH)
        for layer in range(LAYERS):
            for name in MATRICES:
                tensors[f"model.layers.{layer}.{name}_proj.weight"] = self._draw(WIDTH, WIDTH)
            for name in ("input", "post_attention"):
                tensors[f"model.layers.{layer}.{name}_layernorm.weight"] = 1 + self._draw(WIDTH)
        return tensors

    def weights(self, tensors: dict[str, torch.Tensor] | None = None) -> str:
        """A new file with these tensors, or with new tensors."""
        file = self.folder / f"{self._random.getrandbits(32):x}.safetensors"
        save_file(tensors or self.tensors(), file)
        return str(file)

    def checkpoint(self) -> str:
        """Make the folder a model that vLLM can start with. Returns the file of its weights."""
        (self.folder / "config.json").write_text(json.dumps(CONFIG))
        return self.weights()

    def adapter(self, name: str) -> str:
        """Write a new adapter into the folder of this name."""
        folder = self.folder / name
        folder.mkdir(exist_ok=True)
        stem = "base_model.model.model.layers.0.self_attn.v_proj.lora"
        tensors = {f"{stem}_A.weight": self._draw(8, WIDTH), f"{stem}_B.weight": 5 * self._draw(WIDTH, 8)}
        save_file(tensors, folder / ADAPTER_FILE)
        (folder / "adapter_config.json").write_text(json.dumps(ADAPTER_CONFIG))
        return str(folder)

    def _draw(self, *shape: int) -> torch.Tensor:
        return torch.randn(shape, generator=self._generator) / 10
