"""The sizes of a model in the store, by its name or folder.

`tests/simulated/published/table.py` measures `models.json` together with the table of `docs/reference/models.md`.
"""

import contextlib
import difflib
import json
import os
import re
from pathlib import Path
from typing import Any

import msgspec

from kvledger.analysis.sizing.shapes import UnknownShapeError, kv_type_of, sizes_of
from kvledger.cache.packed_size import GAIN
from kvledger.errors import KvledgerError

MEASURED = Path(__file__).with_name("models.json")
LONGEST_CONFIG = 64 << 20
KV_TYPES = {
    **dict.fromkeys(("bf16", "bfloat16", "fp16", "float16"), "bf16"),
    **dict.fromkeys(("fp8", "fp8_e4m3", "fp8_e5m2"), "fp8"),
    "nvfp4": "nvfp4",
}
"""Types of one size have one name here."""
_OTHER_NAMES = {
    "DeepSeek V3": ("DeepSeek R1", "DeepSeek V3.1"),
    "DeepSeek V4.1": ("DeepSeek V4.1 Flash",),
    "Kimi K2.5": ("Kimi K2", "Kimi K2.6"),
    "Llama 3.1 70B": ("Llama 70B", "Llama 3 70B", "Llama 3.3 70B"),
    "MiniMax-M2.7": ("MiniMax-M2.5",),
    "Nemotron 3 Super": ("Nemotron 3 Super 120B",),
}
"""These models have the same cache."""
_SAME_CACHE = re.compile(
    r"meta|nvidia|instruct|it|chat|base|thinking|exp|a\d+b|\d{4}|bf16|fp8|nvfp4|mxfp4|awq|gptq|int[48]"
)
"""Words of a name that tell the publisher, the training, the active experts, the date or the weights' type."""
_BY_HAND = "give --token-size and --state-size, or plan from a record_dir, whose request logs have the sizes"


class ModelError(KvledgerError, ValueError):
    def __init__(self, name: str, problem: str, remedy: str = _BY_HAND) -> None:
        super().__init__(f"--model {name!r} {problem}; {remedy}")


class ModelSizes(msgspec.Struct, frozen=True):
    name: str
    served_with: str
    token_bytes: int
    state_bytes: int
    kv_type: str
    has_windows: bool = False
    """Whether `state_bytes` are KV, and not a recurrent state."""

    @property
    def packs(self) -> bool:
        return self.kv_type == "bf16"

    def as_stored(self) -> "ModelSizes":
        """The sizes in the store of an engine with default settings."""
        if not self.packs:
            return self
        state_bytes = round(self.state_bytes / GAIN) if self.has_windows else self.state_bytes
        return msgspec.structs.replace(self, token_bytes=round(self.token_bytes / GAIN), state_bytes=state_bytes)


def model_sizes(name: str, kv_cache_dtype: str | None = None) -> ModelSizes:
    """Without a type, a measured model is served as in its first row of `docs/reference/models.md`. Raises ModelError."""
    kv_type = kv_cache_dtype and kv_cache_dtype.strip().lower()
    if kv_type and kv_type != "auto":
        if kv_type not in KV_TYPES:
            remedy = f"use one of auto, {', '.join(KV_TYPES)}, or {_BY_HAND}"
            raise ModelError(name, f"has no known size with --kv-cache-dtype {kv_cache_dtype!r}", remedy)
        kv_type = KV_TYPES[kv_type]
    measured = msgspec.json.decode(MEASURED.read_bytes(), type=list[ModelSizes])
    rows = [row for row in measured if _key(name) in map(_key, (row.name, *_OTHER_NAMES.get(row.name, ())))]
    if os.path.exists(name):  # `Path.exists` raises for a long name
        return _from_config(name, Path(name), kv_type, rows)
    if rows:
        return _choose(name, rows, kv_type)
    names = {_key(row.name): row.name for row in measured}
    similar = [repr(names[key]) for key in difflib.get_close_matches(_key(name), names)]
    examples = f" (such as {', '.join(similar)})" if similar else ""
    remedy = (
        f"name a model with sizes in docs/reference/models.md#tested-models{examples}, a directory or OWNER/NAME on Hugging Face, "
        f"or {_BY_HAND}"
    )
    if not re.fullmatch(r"\w[\w.-]*/[\w.-]+", name):
        raise ModelError(name, "is no measured model and no directory", remedy)
    return _from_config(name, _download(name, remedy), kv_type, [])


def _key(name: str) -> str:
    words = re.split(r"[\s_:-]+", Path(name).name.lower())
    return "".join(word for word in words if not _SAME_CACHE.fullmatch(word))


def _choose(name: str, rows: list[ModelSizes], kv_type: str | None) -> ModelSizes:
    types = list(dict.fromkeys(row.kv_type for row in rows))
    remedy = f"give --kv-cache-dtype {' or '.join(types)}"
    if kv_type in (None, "", "auto"):
        kv_type = "bf16" if kv_type and "bf16" in types else types[0]
        if kv_type == "bf16" and re.search(r"nvidia/.*fp8|nvfp4", name.lower()):
            raise ModelError(name, "is a checkpoint that may choose an FP8 KV cache", remedy)
    if kv_type not in types:
        raise ModelError(name, f"was not measured with {kv_type} KV", f"{remedy}, or {_BY_HAND}")
    return next(row for row in rows if row.kv_type == kv_type)


def _from_config(name: str, path: Path, kv_type: str | None, rows: list[ModelSizes]) -> ModelSizes:
    """`rows` are those of a measured model with the folder's name."""
    file = path / "config.json" if path.is_dir() else path
    config = _read(name, file)
    beside = file.with_name("hf_quant_config.json")
    try:
        chosen = kv_type
        if not chosen or chosen == "auto":
            chosen = kv_type_of(config, _read(name, beside) if beside.exists() else {})
            kv_type = "fp8" if chosen == "fp8" else kv_type
        token_bytes, state_bytes, has_windows = sizes_of(config, chosen)
    except UnknownShapeError as error:
        if rows:
            return _choose(name, rows, kv_type)
        raise ModelError(name, f"has no sure sizes, because {error}") from error
    served_with = f"{chosen.upper()} KV, no draft, by its config.json"
    return ModelSizes(name, served_with, token_bytes, state_bytes, chosen, has_windows)


def _read(name: str, path: Path) -> dict[str, Any]:
    remedy = f"name the directory that vLLM serves, or {_BY_HAND}"
    try:
        with path.open("rb") as file:
            return msgspec.convert(json.loads(file.read(LONGEST_CONFIG)), dict[str, Any])
    except (OSError, ValueError, RecursionError, msgspec.ValidationError) as error:
        raise ModelError(name, f"has no readable {path.name} ({error})", remedy) from error


def _download(name: str, remedy: str) -> Path:
    """Only the configuration, into Hugging Face's cache. A model that is in that cache needs no network."""
    try:
        import huggingface_hub as hub
    except ImportError as error:
        raise ModelError(
            name, "needs Hugging Face's client", f"run `pip install huggingface_hub`, or {remedy}"
        ) from error
    try:
        cached = hub.try_to_load_from_cache(name, "config.json")
        if isinstance(cached, str):
            return Path(cached)
        with contextlib.suppress(hub.errors.EntryNotFoundError):
            hub.hf_hub_download(name, "hf_quant_config.json")
        return Path(hub.hf_hub_download(name, "config.json"))
    except Exception as error:  # the client's releases use different HTTP libraries, and pass their errors on
        problem = (
            f"is no measured model and no directory, and Hugging Face gives no config.json ({type(error).__name__})"
        )
        raise ModelError(name, problem, f"set HF_TOKEN for a gated model, {remedy}") from error
