"""Reads `recipes.toml`: the engines that published recipes start with vLLM's in-tree connector."""

import copy
import json
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.simulated.published.catalog import Deployment, merge

IN_TREE = "MooncakeStoreConnector"
NEED_A_GPU = ("enable_cumem_allocator", "dcp_comm_backend")
DEFAULT_STEP_TOKENS = {"H200": 8192, "B200": 16384}
"""vLLM chooses these by the GPU's memory, but each simulated GPU has the memory of an H200."""
FACTS = tomllib.loads(Path(__file__).with_name("recipes.toml").read_text(encoding="utf-8"))


@dataclass(frozen=True)
class Recipe:
    """One engine of a published recipe."""

    name: str
    deployment: Deployment
    flags: dict[str, Any]
    variables: dict[str, str]
    connector: dict[str, Any]
    """The value of --kv-transfer-config."""
    file: dict[str, Any]
    """Mooncake's configuration file, without the master's address."""

    @property
    def loads(self) -> bool:
        """Some decode engines only give memory to the store."""
        settings = store_part(self.connector).get("kv_connector_extra_config", {})
        return settings.get("enable_lookup", True)

    @property
    def has_nixl(self) -> bool:
        return store_part(self.connector) is not self.connector

    @property
    def simulated_flags(self) -> dict[str, Any]:
        """The flags that the simulated device takes, under the names that vLLM 0.36 has for them."""
        flags = {name: copy.deepcopy(value) for name, value in self.flags.items() if name not in NEED_A_GPU}
        flags.setdefault("max_num_batched_tokens", DEFAULT_STEP_TOKENS[self.deployment.device])
        if interval := self.variables.get("VLLM_PREFIX_CACHE_RETENTION_INTERVAL"):
            flags["prefix_cache_retention_interval"] = int(interval)
        attention = flags.get("attention_config", {})
        if attention.pop("use_fp4_indexer_cache", False):
            attention["indexer_kv_dtype"] = "mxfp4"
        return flags

    def with_connector(self, name: str) -> dict[str, Any]:
        """The value of --kv-transfer-config, in which only the name of the store's connector is changed."""
        config = copy.deepcopy(self.connector)
        store_part(config)["kv_connector"] = name
        return config

    def environment(self, folder: Path, master: str, **changes: object) -> dict[str, str]:
        """Writes Mooncake's configuration file with `changes` into `folder`, and returns the engine's variables."""
        path = folder / "mooncake.json"
        path.write_text(json.dumps(self.file | {"master_server_address": master} | changes))
        return self.variables | {"MOONCAKE_CONFIG_PATH": str(path)}


def store_part(config: dict[str, Any]) -> dict[str, Any]:
    """The part of a published --kv-transfer-config that configures the store's connector."""
    children = config.get("kv_connector_extra_config", {}).get("connectors", [config])
    [part] = [child for child in children if child["kv_connector"] == IN_TREE]
    return part


def _entry(name: str) -> dict[str, Any]:
    entry = FACTS["recipes"][name]
    base = _entry(entry["like"]) if "like" in entry else {"flags": {}, "file": FACTS["file"]}
    return merge(base, entry)


def _recipe(name: str) -> Recipe:
    entry = _entry(name)
    variables = {}
    for group in entry["variables"]:
        variables |= FACTS["variables"][group]
    return Recipe(
        name=name,
        deployment=Deployment(**entry["deployment"]),
        flags=entry["flags"],
        variables=variables,
        connector=FACTS["connectors"][entry["connector"]],
        file=entry["file"],
    )


STORE_RECIPES = {name: _recipe(name) for name in FACTS["recipes"]}
