"""Finds features of vLLM that keep data per token beside the KV cache, such as the experts that each token was routed to.

vLLM expects such data for every cached block. The store has only KV, so an engine with such a feature must not load (contract
G25). A feature that kvledger does not know counts as such a feature: a wrong guess then costs hits, not the engine.
"""

import dataclasses
import logging
from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vllm.config import VllmConfig

logger = logging.getLogger(__name__)

# fmt: off
HARMLESS_SECTIONS = frozenset(f"{name}_config" for name in (
    "additional", "attention", "cache", "compilation", "device", "diffusion", "ec_events", "ec_manager", "ec_transfer",
    "engram", "kernel", "kv_events", "kv_transfer", "load", "logging", "lora", "mamba", "model", "model_share",
    "observability", "offload", "parallel", "profiler", "quant", "reasoning", "scheduler", "speculative",
    "structured_outputs", "watchdog", "watermark", "weight_transfer",
))
# fmt: on
"""The sections of `VllmConfig` in vLLM 0.32 to 0.36, without `aux_output_config`."""
HARMLESS_SWITCHES = frozenset({"return_sampling_mask"})
"""These return data of generated tokens only."""


def token_data_features(vllm_config: "VllmConfig") -> Iterator[str]:
    """Names of the features that are on: every switch that returns something, and every section that is not harmless."""
    for field in dataclasses.fields(vllm_config):
        section = getattr(vllm_config, field.name)
        if not dataclasses.is_dataclass(section):
            continue
        on = [f for f in dataclasses.fields(section) if getattr(section, f.name, None) is True]
        returns = [f.name for f in on if "return" in f.name.split("_") and f.name not in HARMLESS_SWITCHES]
        yield from (f"{field.name}.{name}" for name in returns)
        if not returns and field.name not in HARMLESS_SECTIONS:
            asked_for = field.default is None or any(f.default is not True for f in on)
            if getattr(section, "enabled", asked_for):
                yield field.name


def allows_loads(vllm_config: "VllmConfig") -> bool:
    """False, with a warning, if the engine has such a feature. The engine still saves blocks for other engines."""
    features = list(token_data_features(vllm_config))
    if not features:
        return True
    logger.warning(
        "kvledger: this engine loads nothing, because %s is on. vLLM may then need data for each token that the store does "
        "not have. Switch it off to get hits",
        " and ".join(features),
    )
    return False
