"""Makes a published model smaller. Each rank keeps the shapes of its layers, so a block has as many tokens as before."""

from typing import Any

FEW_LAYERS = 8
"""Published models repeat their kinds of layer within so many layers."""


def with_few_layers(config: dict[str, Any], stages: int = 1) -> dict[str, Any]:
    """The content of a config.json, for the model's first layers. Each pipeline stage gets every kind of layer."""
    if "text_config" in config:
        return config | {"text_config": with_few_layers(config["text_config"], stages)}
    layers = config["num_hidden_layers"]
    # A layer that the configuration names by itself stays, and so does a layer that reads from it.
    named = [number + 2 for key, number in config.items() if key.endswith("_layer_id")]
    kept = max([FEW_LAYERS * stages, *named])
    if kept >= layers:
        return config
    return _cut("", config, layers, kept) | {"num_hidden_layers": kept}


def with_fewer_heads(config: dict[str, Any], divisor: int) -> dict[str, Any]:
    """The content of a config.json. One rank of this model has the heads of one among `divisor` ranks of the whole model."""
    narrow = dict(config)
    if "num_attention_heads" in config:
        narrow.setdefault("head_dim", config["hidden_size"] // config["num_attention_heads"])
    for key, value in config.items():
        if isinstance(value, dict):
            narrow[key] = with_fewer_heads(value, divisor)
        elif key.endswith(("_heads", "_groups")) and not key.startswith("index_"):  # each rank has the whole indexer
            narrow[key] = max(1, value // divisor)
    return narrow


def _cut(key: str, value: Any, layers: int, kept: int) -> Any:
    if isinstance(value, dict):
        return {name: _cut(name, part, layers, kept) for name, part in value.items()}
    is_list = isinstance(value, list)
    if (is_list or key.endswith("pattern")) and not isinstance(value, int) and len(value) >= layers:
        return value[:kept] + value[layers:]  # an entry for each layer, and then the entries of the draft
    if is_list and key.endswith("target_layer_ids"):
        return list(range(kept - len(value), kept))
    if is_list and key.endswith("_ids") and "layer" in key:
        return [number for number in value if number < kept]
    if is_list and key.endswith("_layers"):
        return [number for number in value if number <= kept]  # Kimi counts from 1
    return value
