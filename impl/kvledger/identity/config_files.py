"""The small files that configure a model: where vLLM finds them, and what they hold."""

import hashlib
import json
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvledger.identity.hub import Snapshot, commit_of, snapshot_commit, snapshot_of
from kvledger.identity.weights import SUFFIXES

if TYPE_CHECKING:
    from vllm.config import LoadConfig, ModelConfig

# Of config.json: where it came from and what the engine's own dtype replaces; nothing in a forward pass.
_VOLATILE = (
    "_name_or_path",
    "name_or_path",
    "_commit_hash",
    "transformers_version",
    "torch_dtype",
    "dtype",
    "use_cache",
)
CONFIGS = ("config.json", "params.json")
_BESIDE = ("quant_config.json", "quantize_config.json", "hf_quant_config.json", "mask_embedding.pt")
"""How weights are quantized, and a weight of DFlash drafts that no loader reads."""
_SPARE_QUANTIZATION = "quantization_config.json"
"""vLLM reads it only if config.json says nothing about quantization."""
_PROCESSORS = ("preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json")
_INDEXES = ("model.safetensors.index.json", "consolidated.safetensors.index.json")
_VOCABULARY = ("tokenizer.json", "tokenizer_config.json")


def uses_modelscope() -> bool:
    from vllm import envs

    return bool(envs.VLLM_USE_MODELSCOPE)


def hub_commit(model: "ModelConfig", download_dir: str | None) -> str:
    """The commit of a model of the Hub, named or as the snapshot folder that offline mode puts in its place; or ""."""
    path = Path(model.model)
    if path.exists() or uses_modelscope():
        return snapshot_commit(path)
    known = None if model.hf_config_path else getattr(model.hf_config, "_commit_hash", None)
    return commit_of(model.model, model.revision, download_dir, known=known)


def folder_of(name: str, revision: object) -> Path | None:
    """The folder from which vLLM takes the small files of the model with this name or path, if this host has it."""
    from vllm.transformers_utils.utils import convert_model_repo_to_path

    path = Path(convert_model_repo_to_path(name))
    if not path.exists() and not uses_modelscope() and (commit := commit_of(name, revision)):
        path = snapshot_of(name, commit)
    return path if path.is_dir() else None


def folders_of(model: "ModelConfig") -> tuple[Path | None, Path | None]:
    """The folder of config.json, and that of the model's other files. This also works before vLLM has read them."""
    known = getattr(getattr(model, "hf_config", None), "_commit_hash", None)
    if not model.hf_config_path:
        home = folder_of(model.model, getattr(model.revision, "resolved", None) or known or model.revision)
        return home, home
    revision = known or getattr(model, "_hf_config_revision", None) or model.revision
    return folder_of(model.hf_config_path, revision), folder_of(model.model, model.revision)


def digests_in(folder: Path | None, names: Iterable[str]) -> dict[str, str]:
    """The digests of those of these files that the folder has. In a snapshot, the commit stands for unedited files."""
    if folder is None:
        return {}
    files = [folder / name for name in names if (folder / name).is_file()]
    if snapshot_commit(folder):
        snapshot = Snapshot(folder)
        files = [file for file in files if not snapshot.has_sent(file)]
    return {file.relative_to(folder).as_posix(): digest_of(file) for file in files}


def digest_of(file: Path) -> str:
    if file.name in CONFIGS:
        return _config_digest(json.loads(file.read_bytes()))
    return hashlib.sha256(file.read_bytes()).hexdigest()[:16]


def reading(model: "ModelConfig") -> dict[str, str] | None:
    """What all files hold that may configure the model, whatever kind of model it is. None if this host has no such folder."""
    of_config, home = folders_of(model)
    if of_config is None:
        return None
    names = [*_BESIDE, _SPARE_QUANTIZATION, *_PROCESSORS, *_parts(home), *_code(model, home)]
    return digests_in(of_config, CONFIGS) | digests_in(home, names) | _named_files(model)


def config_facts(model: "ModelConfig", load: "LoadConfig") -> dict[str, Any]:
    """Digests of the files that configure the model. A commit stands for those that the Hub has sent."""
    of_config, home = folders_of(model)
    facts: dict[str, Any] = digests_in(of_config, CONFIGS)
    if of_config is None or snapshot_commit(of_config):
        facts["file"] = _origin(model, load, of_config)
    names = [*_BESIDE, *((*_PROCESSORS, *_parts(home)) if model.multimodal_config else ()), *_code(model, home)]
    if model.quantization and not getattr(model.hf_config, "quantization_config", None):
        names.append(_SPARE_QUANTIZATION)
    commit = hub_commit(model, load.download_dir)
    if commit:
        names += _INDEXES  # elsewhere, the digest of the weights follows the index
    facts |= digests_in(home, names) | _named_files(model)
    if commit and load.download_dir:  # only the loader knows this cache; Transformers keeps to the usual one
        second = digests_in(snapshot_of(model.model, commit, load.download_dir), names)
        facts |= {f"{name} in download_dir": digest for name, digest in second.items()}
    if of_config != home:  # as is a configuration, so is the quantization beside it
        facts |= {f"{name} beside config.json": digest for name, digest in digests_in(of_config, _BESIDE).items()}
    if model.trust_remote_code and model.code_revision not in (None, commit):
        facts["code_revision"] = commit_of(model.model, model.code_revision) or str(model.code_revision)
    return facts | _vocabulary(model, home)


def _origin(model: "ModelConfig", load: "LoadConfig", snapshot: Path | None) -> str:
    """What stands for a config.json that lies in no plain folder."""
    if Path(model.hf_config_path or model.model).is_file():
        return ""  # a single file holds its configuration, and counts as weights
    commit: object
    if snapshot is not None:
        commit = snapshot.name
    elif model.hf_config_path:
        commit = getattr(model._hf_config_revision, "resolved", None)  # noqa: SLF001 - vLLM keeps it nowhere else
        commit = commit or getattr(model.hf_config, "_commit_hash", None)
    else:
        commit = hub_commit(model, load.download_dir)
    return str(commit or _config_digest(model.hf_config.to_dict()))


def _parts(home: Path | None) -> list[str]:
    """The configurations of a model's parts, such as an audio encoder, which has a subfolder with its own weights."""
    folders = [file.parent for file in home.glob("*/config.json")] if home is not None else []
    parts = (folder for folder in folders if not folder.name.startswith((".", "checkpoint-", "original")))
    return sorted(
        f"{part.name}/config.json" for part in parts if any(file.suffix in SUFFIXES for file in part.iterdir())
    )


def _code(model: "ModelConfig", home: Path | None) -> list[str]:
    return sorted(file.name for file in home.glob("*.py")) if home is not None and model.trust_remote_code else []


def _named_files(model: "ModelConfig") -> dict[str, str]:
    """Files that an option names by their path, such as TorchAO's configuration."""
    overrides = {} if callable(model.hf_overrides) else model.hf_overrides
    path = overrides.get("quantization_config_file")
    return {"quantization_config_file": digest_of(Path(path))} if path else {}


def _vocabulary(model: "ModelConfig", home: Path | None) -> dict[str, Any]:
    """Engram layers merge tokens by their text, so the tokenizer is a part of such a model."""
    if not getattr(model.hf_text_config, "engram_layer_ids", None):
        return {}
    folder = home if model.tokenizer == model.model else folder_of(model.tokenizer, model.tokenizer_revision)
    other_commit = {"tokenizer": snapshot_commit(folder)} if folder is not None and folder != home else {}
    return digests_in(folder, _VOCABULARY) | other_commit


def _config_digest(config: dict[str, Any]) -> str:
    stable = {k: v for k, v in config.items() if k not in _VOLATILE}
    return hashlib.sha256(json.dumps(stable, sort_keys=True, default=str).encode()).hexdigest()[:16]
