"""Which model: the facts of its weights and configuration that decide KV, from vLLM's settings and the files behind them.

vLLM's `hf_config` itself is no fact, because model classes change it when they are built (DeepSeek's rope type, MiniMax'
length, …). Its sources are: the file, the overrides, and the releases of vLLM and Transformers that fill in the rest.
"""

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvledger.errors import UnsupportedError
from kvledger.identity.checkpoints import weights_facts
from kvledger.identity.config_files import config_facts
from kvledger.identity.hub import snapshot_commit
from kvledger.identity.loaded_files import check_unchanged, sources_of
from kvledger.identity.versions import release_facts
from kvledger.settings.config import Settings

if TYPE_CHECKING:
    from vllm.config import LoadConfig, ModelConfig

_LLAMA4_TEMPERATURE = 32768


def model_facts(model: "ModelConfig", load: "LoadConfig", settings: Settings) -> dict[str, Any]:
    """The facts of one model: the served one, or a draft.

    Raises:
        UnsupportedError: weights or overrides that nothing identifies, and no `weights_version` that says it by hand; or a file
            that cannot be read, or that has changed since vLLM read it.
    """
    try:
        weights = weights_facts(model, load, settings, sources_of(model))
        of_files = {
            "weights": weights,
            "config": config_facts(model, load),
            "overrides": override_facts(model, settings),
        }
        check_unchanged(model, load, weights)
    except UnsupportedError:
        raise
    except (OSError, ValueError) as error:
        remedy = f"kvledger reads the model's files to identify it, and cannot ({error}); make the file readable, or move it away"
        raise UnsupportedError("model", model.model, remedy) from error
    return {
        **of_files,
        "architecture": model.architecture,
        "classes": model.model_class_overrides or {},
        "releases": release_facts(model),
        "quantization": [str(model.quantization), _plain(model.quantization_config)],
        "dtype": str(model.dtype),
        "by_length": _by_length(model),
        "multimodal": _multimodal(model),
    }


def override_facts(model: "ModelConfig", settings: Settings) -> dict[str, Any]:
    """`hf_overrides`, without those that say what a local config.json says anyway.

    vLLM puts an override's own dictionary into the model's configuration, so a rank also sees the constructors' edits here.

    Raises:
        UnsupportedError: a function, which only `weights_version` can name.
    """
    overrides = model.hf_overrides
    if callable(overrides):
        if model.runner == "draft" or settings.weights_version:
            return {"function": getattr(overrides, "__qualname__", "")}
        raise UnsupportedError(
            field="hf_overrides",
            value=getattr(overrides, "__qualname__", repr(overrides)),
            remedy="what a function changes cannot be seen from outside; give a dict, or set weights_version to a name "
            "that changes whenever the function does",
        )
    said = Path(model.hf_config_path or model.model, "config.json")
    file = json.loads(said.read_text(encoding="utf-8")) if said.is_file() and not snapshot_commit(said.parent) else {}
    return {k: _plain(v) for k, v in overrides.items() if k not in file or file[k] != v}


def _by_length(model: "ModelConfig") -> dict[str, bool]:
    """What `max_model_len` selects in the forward pass; beyond this it decides no byte."""
    facts: dict[str, bool] = {}
    text = model.hf_text_config
    rope = getattr(text, "rope_parameters", None) or {}
    original = rope.get("original_max_position_embeddings") or getattr(text, "original_max_position_embeddings", None)
    if original and "longrope" in str(rope):
        facts["long_rope"] = _length_when_built(model) > original
    if "Llama4" in str(model.architecture):
        generation = model.try_get_generation_config() | (model.override_generation_config or {})
        chosen = generation.get("attn_temperature_tuning")
        facts["temperature"] = bool(_length_when_built(model) > _LLAMA4_TEMPERATURE if chosen is None else chosen)
    return facts


def _length_when_built(model: "ModelConfig") -> int:
    """With `--max-model-len -1` vLLM builds the model for its full length, and only then shortens it to fit the memory."""
    return int(model.get_and_verify_max_len(-1) if model.original_max_model_len == -1 else model.max_model_len)


def _multimodal(model: "ModelConfig") -> dict[str, Any]:
    """What the engine does to images and the like before the model sees them; the items are in the block hash."""
    chosen = model.multimodal_config
    names = ("mm_processor_kwargs", "video_pruning_rate", "video_pruning_method", "mm_encoder_attn_dtype")
    values = {name: getattr(chosen, name) for name in names} if chosen is not None else {}
    return {name: _plain(value) for name, value in values.items() if value}


def _plain(value: object) -> object:
    return json.loads(json.dumps(value, sort_keys=True, default=str))
