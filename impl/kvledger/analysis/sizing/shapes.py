"""Calculates a model's sizes from its config.json. The tests compare each architecture with what a store holds."""

from collections import Counter
from typing import Any

NUMBER_BYTES = {"bf16": 2, "fp8": 1}
FULL = "full_attention"
WINDOW = "sliding_attention"
STATE = "linear_attention"
ARCHITECTURES = {
    **dict.fromkeys(("llama", "mistral", "mixtral", "glm4_moe", "minimax_m2", "deepseek_v3", "kimi_k2"), FULL),
    **dict.fromkeys(("qwen2", "qwen3", "qwen3_moe", "qwen3_vl_text", "qwen3_vl_moe_text"), FULL),
    **dict.fromkeys(("gemma3_text", "gemma4_text", "gpt_oss"), WINDOW),
    **dict.fromkeys(("qwen3_next", "qwen3_5_text", "qwen3_5_moe_text"), STATE),
}
"""By `model_type`: the kind of layer that the model has beside full attention."""
_LATENT = ("deepseek_v3", "kimi_k2")
_HEADS_SPLIT_HIDDEN_SIZE = ("llama", "mistral", "mixtral", "qwen2")
_OTHER_CACHES = ("index_topk", "num_kv_shared_layers", "attention_chunk_size", "per_layer_config")

Config = dict[str, Any]


class UnknownShapeError(ValueError):
    """The text is a reason that can follow "because"."""


def kv_type_of(config: Config, quantization_file: Config) -> str:
    """What vLLM's `auto` means on a GPU. A quantized checkpoint can choose the type."""
    quantization = _part(config, "quantization_config") or _part(_part(config, "text_config"), "quantization_config")
    quantization = quantization or quantization_file
    quantization = _part(quantization, "quantization") or quantization
    scheme = quantization.get("kv_cache_scheme") or quantization.get("kv_cache_quant_algo")
    if not scheme:
        return "bf16"
    if str(scheme).lower() == "fp8" or (isinstance(scheme, dict) and scheme.get("num_bits") == 8):
        return "fp8"
    raise UnknownShapeError(f"its checkpoint quantizes the KV cache as {scheme!r}")


def sizes_of(config: Config, kv_type: str) -> tuple[int, int, bool]:
    """The plain bytes of a token and of a prompt's end on all ranks, and whether that end has windows. Raises UnknownShapeError."""
    config = _part(config, "text_config") or config
    architecture = str(config.get("model_type"))
    if architecture not in ARCHITECTURES:
        raise UnknownShapeError(f"kvledger does not calculate the cache of the model_type {architecture!r}")
    for field in _OTHER_CACHES:
        if config.get(field):
            raise UnknownShapeError(f"its config.json has {field}")
    if kv_type not in NUMBER_BYTES:
        raise UnknownShapeError(f"only {' and '.join(NUMBER_BYTES)} KV are calculated")
    layers = _layers(config, ARCHITECTURES[architecture])
    token_bytes = layers[FULL] * _numbers(config, FULL) * NUMBER_BYTES[kv_type]
    if layers[WINDOW]:
        window_bytes = _count(config, "sliding_window") * _numbers(config, WINDOW) * NUMBER_BYTES[kv_type]
        return token_bytes, layers[WINDOW] * window_bytes, True
    return token_bytes, layers[STATE] * _state_bytes(config) if layers[STATE] else 0, False


def _layers(config: Config, other: str) -> Counter[str]:
    """The number of layers of each kind."""
    layers = _count(config, "num_hidden_layers")
    if other == FULL and config.get("sliding_window") and config.get("use_sliding_window", True):
        raise UnknownShapeError("its config.json has sliding_window")
    listed = config.get("layer_types")
    if isinstance(listed, list):
        kinds = Counter(map(str, listed))
        if kinds.keys() - {FULL, other} or len(listed) != layers:
            raise UnknownShapeError(f"its {layers} layers have the layer_types {dict(kinds)}")
        return kinds
    if other == FULL:
        return Counter({FULL: layers})
    if other == STATE:
        period = _count(config, "full_attention_interval", 4)
    else:
        period = 2 if config["model_type"] == "gpt_oss" else _count(config, "sliding_window_pattern", 6)
    return Counter({FULL: layers // period, other: layers - layers // period})


def _numbers(config: Config, kind: str) -> int:
    """Of one token in one layer of attention."""
    architecture = config["model_type"]
    if architecture in _LATENT:
        return _count(config, "kv_lora_rank") + _count(config, "qk_rope_head_dim")
    heads = _count(config, "num_key_value_heads")
    if architecture == "gemma4_text" and kind == FULL:
        heads = _count(config, "num_global_key_value_heads") if config.get("attention_k_eq_v") else heads
        return 2 * heads * _count(config, "global_head_dim")
    if architecture in _HEADS_SPLIT_HIDDEN_SIZE and not config.get("head_dim"):
        return 2 * heads * (_count(config, "hidden_size") // _count(config, "num_attention_heads"))
    return 2 * heads * _count(config, "head_dim")


def _state_bytes(config: Config) -> int:
    """Of one layer with the gated delta rule. The KV's type does not change a state."""
    key_size = _count(config, "linear_key_head_dim")
    keys = _count(config, "linear_num_key_heads") * key_size
    values = _count(config, "linear_num_value_heads") * _count(config, "linear_value_head_dim")
    convolution = (2 * keys + values) * (_count(config, "linear_conv_kernel_dim") - 1)
    is_wide = config["model_type"] != "qwen3_next" and config.get("mamba_ssm_dtype") == "float32"
    return 2 * convolution + (4 if is_wide else 2) * values * key_size


def _count(config: Config, field: str, default: int | None = None) -> int:
    value = config.get(field, default)
    if type(value) is not int or not 0 < value < 1 << 30:
        raise UnknownShapeError(f"{field} in its config.json is {'missing' if value is None else repr(value)}")
    return value


def _part(config: Config, field: str) -> Config:
    value = config.get(field)
    return value if isinstance(value, dict) else {}
