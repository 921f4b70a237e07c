"""Tiny models with random weights, one of each family whose cache groups differ, as ordinary model folders.

Their outputs depend on the whole prompt from the first tokens on: equal outputs mean that the cache was right.
"""

import shutil
from pathlib import Path
from typing import Any

OWN = ("config.json", "generation_config.json", "model.safetensors")
SMALL: dict[str, Any] = {
    "vocab_size": 49152,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "max_position_embeddings": 4096,
}
UNTIED = SMALL | {"tie_word_embeddings": False}  # else most of them say one token again and again
WINDOW = 96


def gemma3() -> Any:
    """Two layers with a window before each that looks at everything."""
    from transformers import Gemma3ForCausalLM, Gemma3TextConfig

    kinds = ["sliding_attention", "sliding_attention", "full_attention"] * 2
    return Gemma3ForCausalLM(
        Gemma3TextConfig(**SMALL, num_hidden_layers=len(kinds), layer_types=kinds, sliding_window=WINDOW)
    )


def gemma3n() -> Any:
    """The last layers have no cache of their own, and use that of earlier ones."""
    from transformers import Gemma3nForCausalLM, Gemma3nTextConfig

    kinds = ["sliding_attention", "sliding_attention", "full_attention"] * 3
    config = Gemma3nTextConfig(
        **SMALL,
        num_hidden_layers=len(kinds),
        layer_types=kinds,
        sliding_window=WINDOW,
        num_kv_shared_layers=3,
        vocab_size_per_layer_input=SMALL["vocab_size"],
        hidden_size_per_layer_input=16,
        laurel_rank=8,
        altup_num_inputs=2,
        activation_sparsity_pattern=[0.0] * len(kinds),
    )
    return Gemma3nForCausalLM(config)


def gpt_oss() -> Any:
    """Windows in every other layer, attention sinks, experts."""
    from transformers import GptOssConfig, GptOssForCausalLM

    kinds = ["sliding_attention", "full_attention"] * 2
    config = GptOssConfig(
        **UNTIED,
        num_hidden_layers=len(kinds),
        layer_types=kinds,
        sliding_window=WINDOW,
        num_local_experts=4,
        num_experts_per_tok=2,
    )
    return GptOssForCausalLM(config)


def llama4() -> Any:
    """Most layers look back to the begin of a chunk."""
    from transformers import Llama4ForCausalLM, Llama4TextConfig

    kinds = ["chunked_attention", "chunked_attention", "full_attention"] * 2
    config = Llama4TextConfig(
        **UNTIED,
        intermediate_size_mlp=SMALL["intermediate_size"],
        num_hidden_layers=len(kinds),
        layer_types=kinds,
        no_rope_layers=[int(kind == "chunked_attention") for kind in kinds],
        attention_chunk_size=128,
        num_local_experts=4,
        interleave_moe_layer_step=2,
    )
    return Llama4ForCausalLM(config)


def granite4() -> Any:
    """Two layers with recurrent state (Mamba-2) before each of attention."""
    from transformers import GraniteMoeHybridConfig, GraniteMoeHybridForCausalLM

    kinds = ["mamba", "mamba", "attention"] * 2
    config = GraniteMoeHybridConfig(
        **{name: value for name, value in UNTIED.items() if name != "head_dim"} | {"hidden_size": 128},
        num_hidden_layers=len(kinds),
        layer_types=kinds,
        num_local_experts=0,
        shared_intermediate_size=SMALL["intermediate_size"],
        mamba_n_heads=8,
        mamba_d_head=32,
        mamba_d_state=8,
        initializer_range=0.1,
    )
    return GraniteMoeHybridForCausalLM(config)


def gemma4() -> Any:
    """The layers with full attention have fewer and larger KV heads than the layers with a window."""
    from transformers import Gemma4ForCausalLM, Gemma4TextConfig

    kinds = ["sliding_attention", "sliding_attention", "full_attention"] * 2
    config = Gemma4TextConfig(
        **UNTIED,
        num_hidden_layers=len(kinds),
        layer_types=kinds,
        sliding_window=WINDOW,
        global_head_dim=64,
        num_global_key_value_heads=1,
        attention_k_eq_v=True,
        hidden_size_per_layer_input=0,
        initializer_range=0.1,
    )
    return Gemma4ForCausalLM(config)


def qwen3_next(kv_heads: int = 2) -> Any:
    """Two layers with recurrent state (gated delta rule) before each of attention. On a CPU it needs bfloat16."""
    from transformers import Qwen3NextConfig, Qwen3NextForCausalLM

    kinds = ["linear_attention", "linear_attention", "full_attention"] * 2
    config = Qwen3NextConfig(
        **UNTIED | {"num_key_value_heads": kv_heads, "head_dim": 256},
        num_hidden_layers=len(kinds),
        layer_types=kinds,
        linear_key_head_dim=128,
        linear_value_head_dim=128,
        linear_num_key_heads=2,
        linear_num_value_heads=4,
        num_experts=4,
        num_experts_per_tok=2,
        moe_intermediate_size=64,
        shared_expert_intermediate_size=64,
        mlp_only_layers=list(range(1, len(kinds))),  # vLLM wants one layer with experts
        initializer_range=0.1,
    )
    model = Qwen3NextForCausalLM(config)
    for name, weight in model.named_parameters():
        if name.endswith("A_log"):
            weight.data.fill_(-5)  # else a state forgets within a few tokens, and a wrong state would not show
    return model


def qwen3_next_one_head() -> Any:
    """On two ranks, both ranks hold the same KV head, but each rank holds its own half of the recurrent state."""
    return qwen3_next(kv_heads=1)


def llama() -> Any:
    """One layer, and embeddings of length 1: `make_draft` can follow it."""
    from transformers import LlamaConfig, LlamaForCausalLM

    model = LlamaForCausalLM(LlamaConfig(**UNTIED, num_hidden_layers=1, initializer_range=0.3))
    embeddings = model.model.embed_tokens.weight.data
    embeddings /= embeddings.pow(2).mean(-1, keepdim=True).sqrt()
    return model


def llama_with_window() -> Any:
    """Every layer has a window, and so has the layer of its draft."""
    model = llama()
    model.config.sliding_window = WINDOW
    return model


FAMILIES = {build.__name__: build for build in (gemma3, gemma3n, gpt_oss, llama4, granite4)}
"""The models whose every stored block the demo can audit."""
MODELS = FAMILIES | {
    build.__name__: build for build in (gemma4, qwen3_next, qwen3_next_one_head, llama, llama_with_window)
}


def make_family(name: str, folder: Path, like: Path) -> Path:
    """The family's model in `folder`, with the tokenizer of the model in `like`."""
    import torch

    torch.manual_seed(0)
    MODELS[name]().float().save_pretrained(folder)
    for file in like.iterdir():
        if file.name not in OWN:
            shutil.copy(file, folder)
    return folder


def make_draft(target: Path, folder: Path) -> Path:
    """An EAGLE draft model for the model `llama` in `target` that is nearly always right, as long as its own cache is.

    It has the target's layer, and looks at the next token alone, not at the target's state: so it computes what the target
    will, from KV that it has cached one position earlier.
    """
    import torch
    from safetensors.torch import load_file, save_file

    theirs = load_file(target / "model.safetensors")
    names = [name for name in theirs if name.startswith("model.layers.0.") and "input_layernorm" not in name]
    embeddings = theirs["model.embed_tokens.weight"]
    size = embeddings.shape[1]
    mine = {name.removeprefix("model."): theirs[name] for name in names}
    mine |= {"embed_tokens.weight": embeddings, "fc.weight": torch.cat([torch.eye(size), torch.zeros(size, size)], 1)}
    folder.mkdir()
    save_file(mine, folder / "model.safetensors", {"format": "pt"})
    shutil.copy(target / "config.json", folder)
    return folder
