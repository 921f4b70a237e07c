"""A target for vLLM's own class `LMCacheConnectorV1`, with LMCache's cache in CPU memory."""

import importlib
from typing import Any

from kvledger_conformance.connectors import V1, needs
from kvledger_conformance.testing import Setup, target

needs.lmcache("lmcache.integration.vllm.vllm_v1_adapter", "0.5.6")  # vLLM imports this module, which 0.5.7 has moved


@target(f"{V1}.lmcache_connector:LMCacheConnectorV1")
def lmcache_v1(setup: Setup) -> dict[str, Any]:
    from kvledger_conformance.connectors.lmcache import prepare

    return prepare(setup, importlib.import_module(lmcache_v1.module).LMCacheConnectorV1)
