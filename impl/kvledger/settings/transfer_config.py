"""The one check of kvledger's place in `--kv-transfer-config`. `serve`, `doctor` and the connector all call it.

This module needs neither vLLM nor a store.
"""

import re
from collections.abc import Mapping
from typing import Any

from kvledger.errors import SetupError
from kvledger.settings import NAME
from kvledger.settings.config import EXTRA_CONFIG, Settings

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
