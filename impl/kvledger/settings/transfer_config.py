"""The one check of kvledger's place in `--kv-transfer-config`. `serve`, `doctor` and the connector all call it.

This module needs neither vLLM nor a store.
"""

from collections.abc import Mapping
from typing import Any

from kvledger.errors import SetupError
from kvledger.settings import NAME
from kvledger.settings.config import EXTRA_CONFIG, Settings

_MOONCAKE_CONNECTOR_BUG = (
    "vLLM 0.32 ends the server after the first transfer of a MooncakeConnector under MultiConnector (vLLM's issue 43828); "
    "install vLLM 0.33 or later, or use NixlConnector"
)


def children_of(config: Mapping[str, Any]) -> list[dict[str, Any]]:
    """The connectors that a MultiConnector lists. Any other connector has none."""
    extra = config.get(EXTRA_CONFIG)
    children = extra.get("connectors") if isinstance(extra, dict) else None
    return [child for child in children if isinstance(child, dict)] if isinstance(children, list) else []


def check_transfer_config(config: Mapping[str, Any], settings: Settings, vllm_version: str) -> list[str]:
    """Returns warnings. `config` is the engine's whole configuration, and `settings` are those of kvledger in it.

    Raises:
        SetupError: a failed load of kvledger would end its request.
    """
    outer = config.get("kv_connector")
    if outer == NAME:
        return []  # alone, kvledger sets the policy itself
    policy = config.get("kv_load_failure_policy", "fail")
    if settings.enable_lookup and policy != "recompute":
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
