"""Makes sure that the files which identify a model are those that vLLM has read.

vLLM reads config.json in the process that starts the engine, and the weights in each rank. kvledger's facts are due
minutes later. So it notes the files at both moments, on the model's configuration, and checks that note at the end. It
also begins the weights' digest when the load begins.

A weight file with new times is read again. It is unchanged if the result equals that of a reading which had ended before.
Without such a reading, both may have missed bytes that vLLM has got, so `FileWatch` must tell that nobody has written.
"""

import contextlib
import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvledger.errors import UnsupportedError
from kvledger.identity import config_files
from kvledger.identity.checkpoints import Source, files_of, is_of_training, place_of, weights_facts
from kvledger.identity.digest_cache import DigestCache
from kvledger.identity.hub import snapshot_commit
from kvledger.identity.versions import release_facts
from kvledger.identity.weights import weights_digest
from kvledger.runtime.file_watch import FileWatch, is_newer_than_process
from kvledger.settings.config import Settings
from kvledger.vllm_glue import loading
from kvledger.vllm_glue.compat import draft_has_kv

if TYPE_CHECKING:
    from vllm.config import LoadConfig, ModelConfig, VllmConfig

_CONFIG_NOTE, _LOAD_NOTE = "kvledger_config_files", "kvledger_weight_files"
"""Attributes of vLLM's ModelConfig. The first travels to the ranks with it, and so has only plain values."""


@dataclass
class _Load:
    """What a rank knows about the load of one model."""

    watch: FileWatch = field(default_factory=FileWatch)
    """It has each weight file from before vLLM could read it."""
    sources: tuple[Source, ...] = ()
    facts: dict[tuple[Source, ...], dict[str, Any]] = field(default_factory=dict)
    """The weights' facts that are known to describe the files as they were then, by the sources that they cover."""


_loading: list[tuple["ModelConfig", "LoadConfig", Settings]] = []
"""The served model and its draft, while this rank loads them."""


@contextlib.contextmanager
def reading_config(model: "ModelConfig") -> Iterator[None]:
    """vLLM reads a model's configuration. Nobody knows yet whether the engine will have a connector, so this never raises."""
    before = _reading(model)
    yield
    after = _reading(model)  # vLLM may have downloaded the files, or have been redirected to others
    vars(model)[_CONFIG_NOTE] = (before if before[0] == after[0] else after)[1]


def _reading(model: "ModelConfig") -> tuple[object, dict[str, str] | None]:
    try:
        return config_files.folders_of(model), config_files.reading(model)
    except Exception:  # noqa: BLE001 - vLLM reports a broken file better, and the ranks read the files again
        return None, None


def begin_load(vllm_config: "VllmConfig", settings: Settings | None) -> None:
    """A rank is about to load its model. `settings` is None if its engine does not use kvledger's store."""
    _loading.clear()
    if settings is None:
        return
    _loading.append((vllm_config.model_config, vllm_config.load_config, settings))
    if draft_has_kv(vllm_config):
        speculative = vllm_config.speculative_config
        load = speculative.draft_load_config or vllm_config.load_config
        _loading.append((speculative.draft_model_config, load, settings))
    for model, load, _ in _loading:
        vars(model)[_LOAD_NOTE] = note = _Load()
        with contextlib.suppress(OSError, ValueError, KeyError):  # files without a note count as changed
            note.watch.add(_watched(model, load))
            note.watch.sample(partial(weights_digest, full=False, cache=DigestCache.of(settings)))
    _begin_digests()


def loader_found(name: str, folder: str, files: Iterable[str]) -> None:
    """vLLM's loader is about to read these files. A name of neither model is a second repository of the served one."""
    source = Source(name, Path(folder), tuple(map(Path, files)))
    for model, load, _ in [one for one in _loading if one[0].model == name] or _loading[:1]:
        note = vars(model)[_LOAD_NOTE]
        with contextlib.suppress(OSError, ValueError, KeyError):
            note.watch.add([*source.files, *_watched(model, load)])  # the loader may just have downloaded them
        note.sources += (source,)
    _begin_digests()


def _watched(model: "ModelConfig", load: "LoadConfig") -> list[Path]:
    """A trainer that goes on saving its states beside the model does not change the model."""
    place = place_of(model, load)
    return [file for file in files_of(model, load) if not (file.is_relative_to(place) and is_of_training(file, place))]


def _begin_digests() -> None:
    def find_facts(models: list[tuple["ModelConfig", "LoadConfig", Settings]]) -> None:
        for model, load, settings in models:
            with contextlib.suppress(Exception):  # the connector repeats these calls, and reports what is wrong
                note, sources = vars(model)[_LOAD_NOTE], sources_of(model)
                facts = weights_facts(model, load, settings, sources)
                if all(map(note.watch.is_untouched, note.watch.states)):
                    note.facts = {sources: facts} | note.facts  # a model's constructor may be copying the note
                release_facts(model)

    if _loading:
        threading.Thread(target=find_facts, args=(list(_loading),), name="kvledger-digest", daemon=True).start()


def sources_of(model: "ModelConfig") -> tuple[Source, ...]:
    return tuple(vars(model).get(_LOAD_NOTE, _Load()).sources)


def check_unchanged(model: "ModelConfig", load: "LoadConfig", weights: dict[str, Any]) -> None:
    """Call this after the model's facts have been found. `weights` has those of its weights.

    Raises:
        UnsupportedError: these facts may describe other files than vLLM has read.
    """
    _loading.clear()  # a later reload is an update, which the scheduler follows
    if changed := _changed_weights(model, load, weights) or _changed_config(model):
        remedy = (
            f"{changed} has changed while the engine was starting, so nothing tells what the engine has loaded; "
            "restart it when the model's files and their metadata are final, and the same on all of its hosts"
        )
        raise UnsupportedError("model", model.model, remedy)


def _changed_config(model: "ModelConfig") -> str | None:
    before = vars(model).get(_CONFIG_NOTE)
    if before is None or (now := config_files.reading(model)) is None:
        return None
    # ModelScope's client downloads each file when it is first needed.
    names = before.keys() if config_files.uses_modelscope() else before.keys() | now.keys()
    return next((name for name in sorted(names) if before.get(name) != now.get(name)), None)


def _changed_weights(model: "ModelConfig", load: "LoadConfig", weights: dict[str, Any]) -> Path | None:
    note: _Load | None = vars(model).get(_LOAD_NOTE)
    if note is None and not loading.is_unwatched():  # a program asks for the facts, and has loaded no model
        return None
    # Other loaders than the default one download into the Hub's cache without a sign.
    files = [] if snapshot_commit(place_of(model, load)) else _watched(model, load)
    if note is None:  # VLLM_PLUGINS leaves kvledger out, so only the files' times can tell
        return next(filter(is_newer_than_process, files), None)
    watch, earlier = note.watch, note.facts.get(note.sources)
    watch.stop()
    for file in [*watch.states, *files]:
        is_same = watch.is_untouched(file) or (weights == earlier if earlier else watch.has_only_new_metadata(file))
        if not is_same or watch.is_rewritten(file):
            return file
    note.facts[note.sources] = weights  # for another connector of this engine, because the watch has ended
    return None
