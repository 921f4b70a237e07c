"""A model with random weights. It has the KV of Llama 3.1 8B for each token, but computes very little."""

import json
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import save_file

LAYERS, HEADS, HEAD_SIZE, HIDDEN, VOCABULARY = 16, 8, 128, 64, 512
TOKEN_BYTES = LAYERS * 2 * HEADS * HEAD_SIZE * np.dtype("float32").itemsize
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
        weights[f"{name}.weight"] = values.astype("float32")
    folder.mkdir()
    save_file(weights, folder / "model.safetensors")
    (folder / "config.json").write_text(json.dumps(config))
