"""The facts of a model's weights: the commit of the Hub, or else the content of the files that vLLM loads."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from kvledger.errors import UnsupportedError
from kvledger.identity.config_files import CONFIGS, digests_in, folder_of, hub_commit
from kvledger.identity.digest_cache import DigestCache
from kvledger.identity.hub import Snapshot, snapshot_commit, snapshot_of
from kvledger.identity.weights import FILE_FORMATS, is_small, served_files, weights_digest
from kvledger.settings.config import Settings

if TYPE_CHECKING:
    from vllm.config import LoadConfig, ModelConfig

_FROM_COPIES = {
    "ipc_cache": "a daemon that has read them earlier",
    "modelexpress": "other servers",
    "npcache": "a copy that vLLM has made earlier",
}
"""Loaders that do not notice when the files get new weights. Only a commit of the Hub still identifies them."""


class Source(NamedTuple):
    """Weight files that vLLM's loader has found for a model's name or path."""

    name: str
    folder: Path
    files: tuple[Path, ...]


def weights_facts(
    model: "ModelConfig", load: "LoadConfig", settings: Settings, sources: Sequence[Source] = ()
) -> dict[str, Any]:
    """By content, or by commit; `weights_version` adds to it. `sources` is what the loader has found for this model.

    Raises:
        UnsupportedError: nothing identifies the weights.
        OSError: a file cannot be read.
    """
    load_format = str(load.load_format)
    facts: dict[str, Any] = {"version": settings.weights_version or ""}
    if load_format == "dummy":
        return {**facts, "dummy": True}
    if load_format == "model_share" and not settings.weights_version:
        raise _needs_version(
            "this engine copies its weights from a running engine (load_format model_share), and they may differ "
            "from the files by then"
        )
    checkpoints = _Checkpoints(settings, load_format)
    remote = model.model_weights  # an object store's address; `model` is then a copy without weights
    if load_format not in FILE_FORMATS:
        told = _told(load)
        read = {name: checkpoints.digest(files) for name, files in _files_told(load).items()}
        facts["loader"] = [load_format, json.loads(json.dumps(told, default=str)) | read]
    found = _by_repository(sources)
    own = found.pop(model.model, None)
    if remote:
        facts["address"] = remote
    elif own is not None:
        facts |= checkpoints.facts(own.folder, own.files)
    else:
        facts |= checkpoints.facts(place_of(model, load), commit=hub_commit(model, load.download_dir))
    if "commit" in facts:
        facts["file"] = "" if Path(model.model).exists() else model.model.partition(":")[2]
    if found:
        facts["repositories"] = [
            checkpoints.facts(other.folder, other.files) | digests_in(folder_of(other.name, None), CONFIGS)
            for other in found.values()
        ]
    if not settings.weights_version:
        _check_identified(facts, str(remote or model.model), load_format)
    return facts


def _check_identified(facts: dict[str, Any], name: str, load_format: str) -> None:
    if "content" not in facts and "commit" not in facts and "more" not in facts:
        raise _needs_version(
            f"nothing identifies the weights of {name!r} (load_format {load_format}): no weight file here, no commit of the Hub"
        )
    if load_format in _FROM_COPIES and "commit" not in facts:
        raise _needs_version(
            f"this engine may take its weights from {_FROM_COPIES[load_format]} (load_format {load_format}), and they "
            "may differ from the files"
        )


def _needs_version(cause: str) -> UnsupportedError:
    remedy = f"{cause}; set weights_version to a name that changes whenever the weights do"
    return UnsupportedError("weights_version", None, remedy)


def place_of(model: "ModelConfig", load: "LoadConfig") -> Path:
    """The file or folder of the weights, where no loader has told it."""
    path = Path(model.model)
    if not path.exists() and (commit := hub_commit(model, load.download_dir)):
        return snapshot_of(model.model, commit, load.download_dir)
    return folder_of(model.model, model.revision) or path


def files_of(model: "ModelConfig", load: "LoadConfig") -> list[Path]:
    """All weight files of this host that the loader may read."""
    load_format = str(load.load_format)
    if load_format == "dummy":
        return []
    told = [file for files in _files_told(load).values() for file in files] if load_format not in FILE_FORMATS else []
    return _files_at(place_of(model, load), load_format) + told


def _files_at(place: Path, load_format: str) -> list[Path]:
    return [place] if place.is_file() else served_files(place, load_format)


def _told(load: "LoadConfig") -> dict[str, Any]:
    """What a loader of its own kind is told."""
    extra = load.model_loader_extra_config
    return extra if isinstance(extra, dict) else {n: v for n, v in vars(extra).items() if not n.startswith("_")}


def _files_told(load: "LoadConfig") -> dict[str, list[Path]]:
    paths = {name: Path(value) for name, value in _told(load).items() if isinstance(value, str) and value}
    return {name: _files_at(path, "") for name, path in paths.items() if path.exists()}


def _by_repository(sources: Sequence[Source]) -> dict[str, Source]:
    joined: dict[str, Source] = {}
    for source in sources:
        earlier = joined.get(source.name, source)
        joined[source.name] = earlier._replace(files=tuple(sorted({*earlier.files, *source.files})))
    return joined


class _Checkpoints:
    """Identifies checkpoints as the settings say.

    An operator who sets `weights_digest` gets that digest of every file. By default, kvledger spares itself the files that
    a commit stands for, and the earlier checkpoints that a trainer has left beside a large model.
    """

    def __init__(self, settings: Settings, load_format: str) -> None:
        self._is_full = settings.weights_digest == "full"
        self._is_chosen = "weights_digest" in settings.sources
        self._cache = DigestCache.of(settings)
        self._load_format = load_format

    def digest(self, files: Sequence[Path]) -> str:
        return weights_digest(files, full=self._is_full, cache=self._cache)

    def facts(self, place: Path, loaded: Sequence[Path] = (), *, commit: str = "") -> dict[str, Any]:
        """`loaded` are the files that the loader reads. A model's own code may read others of the folder."""
        files = _files_at(place, self._load_format)
        if not self._is_chosen and not is_small(files):
            files = [file for file in files if not is_of_training(file, place)]
        more = sorted(set(loaded) - set(files))
        facts: dict[str, Any] = {}
        if commit := commit or snapshot_commit(place):
            facts["commit"] = commit
            if self._load_format == "auto" and any(file.name.startswith("consolidated") for file in files):
                facts["consolidated"] = True
            snapshot = Snapshot(place)
            more = snapshot.edited(more, self._cache)
            if not (self._is_chosen and self._is_full):
                files = snapshot.edited(files, self._cache)
        return facts | {name: self.digest(some) for name, some in (("content", files), ("more", more)) if some}


def is_of_training(file: Path, folder: Path) -> bool:
    """Whether the file belongs to an earlier state of a training run, as Transformers' trainer saves it."""
    return file.parent != folder and file != folder and file.relative_to(folder).parts[0].startswith("checkpoint-")
