"""Reads `models.toml`: the published models, and the ways in which the tests serve each of them."""

import dataclasses
import json
import re
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

CATALOG = tomllib.loads(Path(__file__).with_name("models.toml").read_text(encoding="utf-8"))
MODELS = CATALOG["models"]
ENGRAM = CATALOG["engram"]


@dataclass(frozen=True)
class Deployment:
    """A model, and the options of `vllm serve` that shape its cache."""

    model: str
    ranks: int
    """The tensor parallel size."""
    context_ranks: int = 1
    """The decode-context parallel size."""
    kv_type: str = "auto"
    block_size: int | None = None
    draft: str | None = None
    """The method of speculative decoding."""
    draft_tokens: int = 0
    draft_model: str | None = None
    """One of the catalog's `drafts`. Without it, the draft is a part of the model."""
    draft_backend: str | None = None
    state_type: str | None = None
    """The type of Mamba2's state. vLLM takes 8 bits only without a KV connector, so the tests set it behind that check."""
    backend: str | None = None
    layout: str | None = None
    device: str = "H200"
    """One of `device.CAPABILITIES`."""

    @property
    def has_flashinfer(self) -> bool:
        """Only these engines find FlashInfer installed. It would change the choices of vLLM for the others."""
        return (self.backend or "").startswith(("FLASHINFER", "TOKENSPEED")) or self.kv_type == "nvfp4"

    @property
    def has_packed_attention(self) -> bool:
        """Whether scales lie among the numbers. vLLM gives these models the format `fp8_ds_mla`."""
        return self.kv_type == "nvfp4" or self.model.startswith(("DeepSeek V3.2", "DeepSeek V4", "GLM", "Kimi K3.1"))

    @property
    def name(self) -> str:
        """A name for tests and commands, such as `kimi-k3-dspark-mla-tp8`."""
        rare_type = self.kv_type if self.kv_type == "nvfp4" else self.state_type
        words = [self.model, rare_type, self.draft_model and self.draft, self.draft_model, f"tp{self.ranks}"]
        return re.sub(r"\s", "-", " ".join(filter(None, words))).lower()

    def engine_arguments(self, folder: Path) -> dict[str, Any]:
        """Writes the model's folder into `folder`, and returns vLLM's arguments for this deployment."""
        arguments: dict[str, Any] = {
            "model": _write_model(folder / "model", config_of(self.model)),
            "tensor_parallel_size": self.ranks,
            "decode_context_parallel_size": self.context_ranks,
            "kv_cache_dtype": self.kv_type,
            "attention_backend": self.backend,
        }
        if self.block_size:
            arguments["block_size"] = self.block_size
        if self.draft:
            draft = {"method": self.draft, "num_speculative_tokens": self.draft_tokens}
            if self.draft_backend:
                draft["attention_backend"] = self.draft_backend
            if self.draft_model:
                draft["model"] = _write_model(folder / "draft", CATALOG["drafts"][self.draft_model])
            arguments["speculative_config"] = draft
        return arguments


def config_of(model: str) -> dict[str, Any]:
    """The content of the model's config.json."""
    entry = MODELS[model]
    base = config_of(entry["like"]) if "like" in entry else {}
    return merge(base, entry["config"])


def merge(base: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    """Changes nested tables key by key."""
    merged = dict(base)
    for key, value in changes.items():
        merged[key] = merge(base.get(key, {}), value) if isinstance(value, dict) else value
    return merged


def _write_model(folder: Path, config: dict[str, Any]) -> str:
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps({"dtype": "bfloat16", **config}))
    return str(folder)


def on_one_rank(recipe: Deployment) -> Deployment:
    """With data and expert parallelism, each engine has one rank. Its blocks are then the largest."""
    return dataclasses.replace(recipe, ranks=1, context_ranks=1)


RECIPES = [Deployment(model, **recipe) for model, entry in MODELS.items() for recipe in entry["recipes"]]
DEPLOYMENTS = {deployment.name: deployment for recipe in RECIPES for deployment in (recipe, on_one_rank(recipe))}
