"""The facts of what a user has chosen through vLLM's environment variables and configuration fields.

`vllm_variables.py` and `vllm_fields.py` say what counts. A default gives no fact, so an engine keeps its keys when a table
grows. A choice that the tables do not know, on a newer vLLM or a fork, counts.
"""

import dataclasses
import enum
import hashlib
import importlib.metadata
import json
import logging
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from kvledger.identity.effects import Effect
from kvledger.identity.vllm_fields import FIELDS
from kvledger.identity.vllm_variables import BATCH_INVARIANT, DEFAULTS, SIMULATED_ROUTING, VARIABLES
from kvledger.keys import fingerprint

if TYPE_CHECKING:
    from vllm.config import VllmConfig

logger = logging.getLogger(__name__)

Choice = tuple[str, Effect | None, object]
"""A name, its effect if the tables have it, and its value."""

_KERNEL_PACKAGES = ("torch", "triton", "flashinfer-python")
_OWN_VIDEO_BACKENDS = {"Lfm3Vl": "qwen3_vl", "NemotronH": "nemotron_vl"}
"""vLLM writes these into `media_io_kwargs`, by the start of the architecture's name."""
_SIZE_MEDIA_BY_LENGTH = ("Dots3Note", "NemotronH")


def chosen_facts(vllm_config: "VllmConfig") -> dict[str, str]:
    """The choices that count in this engine, by the variable's name or the field's path."""
    counted: set[Effect | None] = {Effect.CHANGES, None}
    if _has_quantized_weights(vllm_config):
        counted.add(Effect.QUANTIZED)
    if _variable(BATCH_INVARIANT):
        counted |= {Effect.QUANTIZED, Effect.ROUNDING}
    choices = [*_variables(counted), *_fields(vllm_config, "", counted, vllm_config)]
    facts = {name: _text(value) for name, _, value in choices}

    if unknown := [name for name, effect, _ in choices if effect is None]:
        facts |= {
            name: fingerprint({name: facts[name]}) for name in unknown
        }  # facts are logged, and this may be a secret
        logger.warning(
            "kvledger: it is not known whether these settings of vLLM change the KV, so this engine shares only with engines "
            "that have the same values: %s",
            ", ".join(unknown),
        )
    if BATCH_INVARIANT in facts:
        facts["kernels"] = _text(_kernels(vllm_config))
    if SIMULATED_ROUTING in facts:
        facts["launch"] = vllm_config.instance_id
        logger.warning("kvledger: %s chooses experts at random, so this engine shares with nobody", SIMULATED_ROUTING)
    return facts


def _has_quantized_weights(vllm_config: "VllmConfig") -> bool:
    draft = getattr(vllm_config.speculative_config, "draft_model_config", None)
    return any(model.quantization for model in (vllm_config.model_config, draft) if model is not None)


def _kernels(vllm_config: "VllmConfig") -> dict[str, Any]:
    """What decides a rank's bits although nobody has chosen it."""
    device = getattr(torch, vllm_config.device_config.device_type, None)
    layers = vllm_config.compilation_config.static_forward_context.values()
    return {
        "device": getattr(device, "get_device_name", torch.backends.cpu.get_cpu_capability)(),
        "attention": {layer.get_attn_backend() for layer in layers if hasattr(layer, "get_attn_backend")},
        "packages": {
            name: [one.version for one in importlib.metadata.distributions(name=name)][:1] for name in _KERNEL_PACKAGES
        },
        "lora": vllm_config.lora_config is not None,  # its layers have other kernels, also for the base model
    }


# -- variables -------------------------------------------------------------


def _variables(counted: set[Effect | None]) -> Iterator[Choice]:
    """A name that vLLM does not declare is no choice: Kubernetes gives each pod variables such as VLLM_SERVICE_HOST."""
    from vllm import envs

    for name in sorted({*VARIABLES, *envs.environment_variables}):
        effect = VARIABLES.get(name)
        if effect in counted and (_variable(name) != DEFAULTS[name] if name in DEFAULTS else name in os.environ):
            yield name, effect, _variable(name)


def _variable(name: str) -> object:
    """vLLM's reading of the text, which may be the content of a file that the text names."""
    from vllm import envs

    return getattr(envs, name) if name in envs.environment_variables else os.environ.get(name, DEFAULTS.get(name))


# -- fields ----------------------------------------------------------------


def _fields(section: object, prefix: str, counted: set[Effect | None], vllm_config: "VllmConfig") -> Iterator[Choice]:
    kind = _class_of_vllm(section)
    for field in dataclasses.fields(kind) if kind else ():
        key, path, value = (kind.__name__, field.name), prefix + field.name, getattr(section, field.name, None)
        effect = FIELDS.get(key)
        if effect is Effect.SECTION or (effect is None and _class_of_vllm(value)):
            if effect is None and _default(field) is None:  # its presence turns something on
                yield path, effect, True
            yield from _fields(value, f"{path}.", counted, vllm_config)
        elif key in _RULES and not (effect is Effect.ROUNDING and effect in counted):
            if value and (part := _RULES[key](value, vllm_config)):
                yield path, effect, part
        elif effect in counted and _is_chosen(field, value):
            yield path, effect, value


def _class_of_vllm(section: object) -> Any:
    """None unless this is a part of vLLM's configuration. A platform's plugin may have derived its own class."""
    kinds = filter(dataclasses.is_dataclass, type(section).__mro__)
    return next((kind for kind in kinds if kind.__module__.startswith("vllm.config.")), None)


def _is_chosen(field: dataclasses.Field[Any], value: object) -> bool:
    """A user cannot set a private or derived field. A default that is new each time is a name or a port."""
    if field.name.startswith("_") or not field.init or getattr(field.default, "init", None) is False:
        return False
    default = _text(_default(field))
    return _text(value) != default and _text(_default(field)) == default


def _default(field: dataclasses.Field[Any]) -> object:
    declared: Any = (
        field.default if hasattr(field.default, "default_factory") else field
    )  # pydantic's, or the plain one
    return declared.default_factory() if callable(declared.default_factory) else declared.default


# -- fields of which only a part counts --------------------------------------


def _dropped_window(_: bool, vllm_config: "VllmConfig") -> bool:
    """vLLM sets this field itself if the model's window is 0, and then forgets that number."""
    from vllm.transformers_utils.repo_utils import get_hf_file_to_dict

    model = vllm_config.model_config
    file = get_hf_file_to_dict("config.json", model.hf_config_path or model.model, model.revision) or {}
    return bool((file.get("text_config") or file).get("sliding_window") != 0)


def _length_for_media(length: int, vllm_config: "VllmConfig") -> int | None:
    """These models' processors shrink images and videos until they fit the length. Without a choice, the files decide it."""
    model = vllm_config.model_config
    shrinks = model.multimodal_config is not None and model.architecture.startswith(_SIZE_MEDIA_BY_LENGTH)
    return length if shrinks and model.original_max_model_len is not None else None


def _media_options(options: dict[str, dict[str, Any]], vllm_config: "VllmConfig") -> dict[str, Any]:
    """They are not always in the hash of an item. For example, `LLM.chat` of vLLM 0.32 only applies them."""
    architecture = vllm_config.model_config.architecture
    own = [
        ("video", "video_backend", name)
        for start, name in _OWN_VIDEO_BACKENDS.items()
        if architecture.startswith(start)
    ]
    given = [(modality, name, value) for modality, values in options.items() for name, value in values.items()]
    return {f"{modality}.{name}": value for modality, name, value in given if (modality, name, value) not in own}


def _missing_towers(_: bool, vllm_config: "VllmConfig") -> list[str]:
    """Without its vision tower, Qwen3-VL feeds given embeddings only to its first layer."""
    media = vllm_config.model_config.multimodal_config
    return (
        ["all"]
        if media.language_model_only
        else sorted(m for m in media.limit_per_prompt if not media.get_limit_per_prompt(m))
    )


def _foreign_passes(options: dict[str, Any], _: "VllmConfig") -> dict[str, Any]:
    """The compiler's options that are code. A pass's `uuid` is a hash of its source."""
    return {
        name: value.uuid() if hasattr(value, "uuid") else value for name, value in options.items() if callable(value)
    }


_RULES: dict[tuple[str, str], Callable[[Any, "VllmConfig"], object]] = {
    ("AttentionConfig", "mla_prefill_backend"): lambda backend, _: "FP8" in backend.name and backend,
    ("AttentionConfig", "use_non_causal"): lambda _, config: config.diffusion_config is None,  # else vLLM has set it
    ("CompilationConfig", "backend"): lambda name, _: "." in name and not name.startswith("vllm") and name,
    ("CompilationConfig", "inductor_compile_config"): _foreign_passes,
    ("ModelConfig", "disable_sliding_window"): _dropped_window,
    ("ModelConfig", "max_model_len"): _length_for_media,
    ("MultiModalConfig", "enable_mm_embeds"): _missing_towers,
    ("MultiModalConfig", "media_io_kwargs"): _media_options,
    ("MultiModalConfig", "mm_encoder_fp8_scale_path"): lambda path, _: hashlib.sha256(
        Path(path).read_bytes()
    ).hexdigest(),
}
"""Each rule gets a value that is set, and returns the part that counts in every engine."""


# -- values ----------------------------------------------------------------


def _text(value: object) -> str:
    """The same text in every process: without addresses, and without the order of a set or a dictionary."""
    return json.dumps(_plain(value), sort_keys=True)


def _plain(value: Any) -> object:
    if isinstance(value, enum.Enum):
        return value.name
    if isinstance(value, dict):
        return {str(_plain(name)): _plain(item) for name, item in value.items()}
    if isinstance(value, set | frozenset):
        return sorted(map(_plain, value), key=str)
    if isinstance(value, list | tuple):
        return [*map(_plain, value)]
    if value is None or isinstance(value, str | int | float):
        return value
    if callable(value) or str(value) == object.__repr__(value):
        named = value if hasattr(value, "__qualname__") else type(value)
        return f"{named.__module__}.{named.__qualname__}"
    return str(value)
