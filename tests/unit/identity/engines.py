"""Small model folders, and vLLM's own configuration of engines that would serve them: no device, no process."""

import hashlib
import json
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from safetensors.torch import save_file
from vllm.config import VllmConfig
from vllm.engine.arg_utils import EngineArgs
from vllm.utils.torch_utils import kv_cache_dtype_str_to_dtype
from vllm.v1.kv_cache_interface import KVCacheConfig

from kvledger.cache.plan import plan_groups
from kvledger.identity import digest_cache
from kvledger.identity.namespace import namespace_facts
from kvledger.keys import Heads
from kvledger.settings.loading import load_settings
from kvledger_conformance.engine.compat import TINY_MODEL
from kvledger_conformance.engine.oracle import LAYERS
from tests.support.releases import Layer, cache_of

COMMIT_A, COMMIT_B = "a" * 40, "b" * 40
Change = Callable[[VllmConfig, KVCacheConfig], object]


def tensors(count: int = 12, seed: int = 0) -> dict[str, torch.Tensor]:
    """Weights of a small model."""
    generator = torch.Generator().manual_seed(seed)
    return {f"model.layers.{i}.weight": torch.randn((64, 64), generator=generator) for i in range(count)}


def save_tensors(path: Path, seed: int) -> None:
    """A safetensors file of a small model."""
    save_file(tensors(seed=seed), path)


def poke(path: Path, at: int, count: int) -> None:
    """Overwrites some bytes of a file."""
    with path.open("r+b") as f:
        f.seek(at)
        f.write(b"\x77" * count)


def make_model(
    folder: Path,
    *,
    weights: Mapping[str, torch.Tensor] | None = None,
    config: Mapping[str, Any] | None = None,
    metadata: dict[str, str] | None = None,
) -> Path:
    """A folder with `config.json` and `model.safetensors`."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.json").write_text(json.dumps({**TINY_MODEL, **(config or {})}))
    save_file(dict(weights or tensors()), folder / "model.safetensors", metadata)
    return folder


def make_snapshot(cache: Path, commit: str, *, name: str = "org/tiny", model: Path | None = None) -> Path:
    """The Hub's local cache after a download of `model`: blobs under their hashes, links to them, and `main`."""
    home = cache / f"models--{name.replace('/', '--')}"
    snapshot = home / "snapshots" / commit
    for folder in (snapshot, home / "blobs", home / "refs"):
        folder.mkdir(parents=True, exist_ok=True)
    for file in sorted((model or make_model(home / "upstream")).iterdir()):
        data = file.read_bytes()
        in_git = hashlib.sha1(b"blob %d\0" % len(data) + data, usedforsecurity=False)
        blob = (hashlib.sha256(data) if file.suffix == ".safetensors" else in_git).hexdigest()
        if not (home / "blobs" / blob).exists():
            (home / "blobs" / blob).write_bytes(data)
        (snapshot / file.name).symlink_to(f"../../blobs/{blob}")
    (home / "refs" / "main").write_text(commit)
    return snapshot


def make_adapter(folder: Path, *, scale: float = 1.0, alpha: int = 16, base: str = "base") -> Path:
    """A LoRA adapter's folder."""
    folder.mkdir(parents=True, exist_ok=True)
    config = {
        "peft_type": "LORA",
        "r": 4,
        "lora_alpha": alpha,
        "base_model_name_or_path": base,
        "target_modules": ["q_proj"],
    }
    (folder / "adapter_config.json").write_text(json.dumps(config))
    name = "base_model.model.model.layers.0.self_attn.q_proj.lora"
    weights = {f"{name}_A.weight": torch.full((4, 64), scale), f"{name}_B.weight": torch.full((64, 4), 2 * scale)}
    save_file(weights, folder / "adapter_model.safetensors")
    return folder


def engine_config(model: Path | str, **engine: Any) -> VllmConfig:
    """vLLM's configuration of an engine that serves `model`."""
    usual = {"dtype": "float32", "block_size": 32, "max_model_len": 64, "enforce_eager": True}
    with (
        # No model runs here. From 0.34 on, the runner for CPUs would refuse draft models.
        mock.patch.object(VllmConfig, "_validate_model_runner", create=True),
        # vLLM would inspect each new class of models in a new process, which imports all of vLLM again.
        mock.patch("vllm.model_executor.models.registry._run_in_subprocess", lambda inspect: inspect()),
    ):
        return EngineArgs(model=str(model), skip_tokenizer_init=True, **usual | engine).create_engine_config()


def engine_facts(
    model: Path | str,
    settings: Mapping[str, Any] | None = None,
    change: Change | None = None,
    heads: Heads | None = None,
    **engine: Any,
) -> dict[str, Any]:
    """The facts of an engine that serves `model`; `change` is what vLLM would have decided elsewhere than here."""
    config = engine_config(model, **engine)
    group = Layer().group(
        LAYERS,
        block_size=config.cache_config.block_size,
        num_kv_heads=2,
        head_size=32,
        dtype=kv_cache_dtype_str_to_dtype(config.cache_config.cache_dtype, config.model_config),
    )
    cache = cache_of(group, num_blocks=9)
    cache.kv_cache_layout = "LBNHC"
    if change is not None:
        change(config, cache)
    return namespace_facts(config, cache, plan_groups(config, cache), load_settings(settings or {}, {}), heads)


def counted_reads(monkeypatch: Any) -> list[int]:
    """The sizes of the reads of weights from now on."""
    reads: list[int] = []
    pread, file_digest = os.pread, hashlib.file_digest

    def counted(fd: int, size: int, offset: int) -> bytes:
        reads.append(size)
        return pread(fd, size, offset)

    def counted_file(file: Any, digest: Any) -> Any:
        if (size := os.fstat(file.fileno()).st_size) > 100_000:
            reads.append(size)
        return file_digest(file, digest)

    monkeypatch.setattr(os, "pread", counted)
    monkeypatch.setattr(hashlib, "file_digest", counted_file)
    return reads


def restart() -> None:
    """Forget the digests that only this process knows."""
    digest_cache._KNOWN.clear()
