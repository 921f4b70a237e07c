"""Finds kvledger and its settings in `--kv-transfer-config`, and checks its place there, for the commands and the connector.

This module needs neither vLLM nor a store.
"""

import json
import re
from collections.abc import Mapping
from typing import Any

from kvledger.errors import ConfigError, SetupError
from kvledger.settings import NAME
from kvledger.settings.config import EXTRA_CONFIG, Settings
from kvledger.settings.loading import load_settings
from kvledger.settings.secret_text import without_secrets

_MOONCAKE_CONNECTOR_BUG = (
    "vLLM 0.32 ends the server after the first transfer of a MooncakeConnector under MultiConnector (vLLM's issue 43828); "
    "install vLLM 0.33 or later, or use NixlConnector"
)
READ_BY_VLLM = "PYTORCH_CUDA_ALLOC_CONF"
"""The only one of PyTorch's variables for which vLLM refuses connectors."""
_ALLOCATOR_VARIABLES = (READ_BY_VLLM, "PYTORCH_HIP_ALLOC_CONF", "PYTORCH_ALLOC_CONF")
_EXPANDABLE = re.compile(r"expandable_segments\s*:\s*(true|1)", re.IGNORECASE)


def expandable_variable(environ: Mapping[str, str]) -> str | None:
    """The variable that asks for PyTorch's expandable segments, if any.

    Each variable counts, because PyTorch and vLLM disagree on which one wins (contract G45).
    """
    return next((name for name in _ALLOCATOR_VARIABLES if _EXPANDABLE.search(environ.get(name, ""))), None)


def children_of(config: Mapping[str, Any]) -> list[dict[str, Any]]:
    """The connectors that a MultiConnector lists. Any other connector has none."""
    extra = config.get(EXTRA_CONFIG)
    children = extra.get("connectors") if isinstance(extra, dict) else None
    return [child for child in children if isinstance(child, dict)] if isinstance(children, list) else []


def read_config(text: str) -> dict[str, Any]:
    """What `vllm serve` gets after --kv-transfer-config.

    Raises:
        SetupError: it is no JSON object.
    """
    try:
        config = json.loads(text)
    except ValueError as error:
        remedy = f"this is not valid JSON ({error}); put it in single quotes in a shell"
        raise SetupError("--kv-transfer-config", without_secrets(text), remedy) from error
    if not isinstance(config, dict):
        raise SetupError("--kv-transfer-config", without_secrets(text), "this must be a JSON object")
    return config


def ours(config: dict[str, Any]) -> dict[str, Any]:
    """The part of kvledger: under MultiConnector one of its children."""
    return next((child for child in children_of(config) if child.get("kv_connector") == NAME), config)


def settings_in(config: dict[str, Any], environ: Mapping[str, str]) -> Settings:
    """The settings of an engine with this configuration.

    Raises:
        ConfigError: one of them cannot be used.
    """
    extra = ours(config).get(EXTRA_CONFIG) or {}
    if not isinstance(extra, dict):
        remedy = 'write a JSON object without quotes around it, like {"cache_prefix": "a"}'
        raise ConfigError(EXTRA_CONFIG, without_secrets(str(extra)), remedy)
    return load_settings(extra, environ)


def check_transfer_config(config: Mapping[str, Any], vllm_version: str, *, loads: bool) -> list[str]:
    """Returns warnings. `config` is the engine's whole configuration, and `loads` says whether kvledger loads in it.

    Raises:
        SetupError: a failed load of kvledger would end its request.
    """
    outer = config.get("kv_connector")
    if outer == NAME:
        return []  # alone, kvledger sets the policy itself
    policy = config.get("kv_load_failure_policy", "fail")
    if loads and policy != "recompute":
        raise SetupError(
            field="kv_load_failure_policy",
            value=policy,
            source=f"the configuration of {outer}",
            remedy="vLLM applies this policy to all connectors, so an object that the store has lost would end its request; "
            f'write "kv_load_failure_policy": "recompute" beside "kv_connector": "{outer}", '
            'or give kvledger "enable_lookup": false',
        )
    names = [child.get("kv_connector") for child in children_of(config)]
    if "MooncakeConnector" in names and vllm_version.startswith("0.32."):
        return [_MOONCAKE_CONNECTOR_BUG]
    return []


def moves_nothing(settings: Settings, transfer: Any) -> bool:
    """Whether the engine only gives memory to the store: a consumer that neither looks for prefixes nor writes back."""
    return transfer.kv_role == "kv_consumer" and not settings.enable_lookup and not settings.save_decode_cache
