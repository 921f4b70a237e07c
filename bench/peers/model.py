"""A model with random weights. It has as much bf16 KV for each token as Llama 3.1 8B, but computes very little."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import save_file

from bench.simulated_kv import HEAD_SIZE, KEY_SCALE, channel_scales

LAYERS, HEADS, HIDDEN, VOCABULARY = 16, 16, 64, 512
TOKEN_BYTES = LAYERS * 2 * HEADS * HEAD_SIZE * torch.bfloat16.itemsize
CONFIG: dict[str, Any] = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": HIDDEN,
    "intermediate_size": HIDDEN,
    "num_hidden_layers": LAYERS,
    "num_attention_heads": HEADS,
    "num_key_value_heads": HEADS,
    "head_dim": HEAD_SIZE,
    "vocab_size": VOCABULARY,
    "max_position_embeddings": 4096,
}
LAYER_SHAPES = {
    "mlp.gate_proj": (HIDDEN, HIDDEN),
    "mlp.up_proj": (HIDDEN, HIDDEN),
    "mlp.down_proj": (HIDDEN, HIDDEN),
    "input_layernorm": (HIDDEN,),
    "post_attention_layernorm": (HIDDEN,),
}
"""Without attention, whose shapes depend on the heads."""


def write_model(folder: Path, **changes: int) -> None:
    """vLLM's dummy weights would not do: they are so small that wrong KV does not change the answer."""
    config = CONFIG | changes
    width = config["num_attention_heads"] * HEAD_SIZE
    attention = {f"self_attn.{part}_proj": (width, HIDDEN) for part in "qkv"} | {"self_attn.o_proj": (HIDDEN, width)}
    shapes = {"model.embed_tokens": (VOCABULARY, HIDDEN), "lm_head": (VOCABULARY, HIDDEN), "model.norm": (HIDDEN,)}
    for layer in range(config["num_hidden_layers"]):
        shapes |= {f"model.layers.{layer}.{name}": shape for name, shape in (attention | LAYER_SHAPES).items()}
    random = np.random.default_rng(0)
    weights = {}
    for name, shape in shapes.items():
        values = np.ones(shape) if name.endswith("norm") else random.normal(0, 0.1, shape)
        if name.endswith(("k_proj", "v_proj")):  # so that the KV packs as a real model's does
            scales = channel_scales() * (1 if name.endswith("k_proj") else 1 / KEY_SCALE)
            values *= np.resize(scales.numpy(), width)[:, None]
        weights[f"{name}.weight"] = torch.from_numpy(values).to(torch.bfloat16)
    folder.mkdir()
    save_file(weights, folder / "model.safetensors")
    (folder / "config.json").write_text(json.dumps(config))
