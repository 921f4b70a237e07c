"""Makes sure that the files which identify a model are those that vLLM has read.

vLLM reads config.json in the process that starts the engine, and the weights in each rank. kvledger's facts are due
minutes later. So it notes the files at both moments, on the model's configuration, and checks that note at the end. It
also begins the weights' digest when the load begins.
"""

import contextlib
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from kvledger.errors import UnsupportedError
from kvledger.identity import config_files
from kvledger.identity.checkpoints import Source, files_of, is_of_training, place_of, weights_facts
from kvledger.identity.digest_cache import state_of_file
from kvledger.identity.hub import snapshot_commit
from kvledger.identity.versions import release_facts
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

    states: dict[Path, list[int]] = field(default_factory=dict)
    """Each weight file as it was before vLLM could read it."""
    sources: list[Source] = field(default_factory=list)

    def note(self, files: Iterable[Path]) -> None:
        self.states = {file: state_of_file(file) for file in files} | self.states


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
            note.note(_watched(model, load))
    _begin_digests()


def loader_found(name: str, folder: str, files: Iterable[str]) -> None:
    """vLLM's loader is about to read these files. A name of neither model is a second repository of the served one."""
    source = Source(name, Path(folder), tuple(map(Path, files)))
    for model, load, _ in [one for one in _loading if one[0].model == name] or _loading[:1]:
        note = vars(model)[_LOAD_NOTE]
        note.sources.append(source)
        with contextlib.suppress(OSError, ValueError, KeyError):
            note.note([*source.files, *_watched(model, load)])  # the loader may just have downloaded them
    _begin_digests()


def _watched(model: "ModelConfig", load: "LoadConfig") -> list[Path]:
    """A trainer that goes on saving its states beside the model does not change the model."""
    place = place_of(model, load)
    return [file for file in files_of(model, load) if not (file.is_relative_to(place) and is_of_training(file, place))]


def _begin_digests() -> None:
    def find_facts(models: list[tuple["ModelConfig", "LoadConfig", Settings]]) -> None:
        for model, load, settings in models:
            with contextlib.suppress(Exception):  # the connector repeats these calls, and reports what is wrong
                weights_facts(model, load, settings, sources_of(model))
                release_facts(model)

    if _loading:
        threading.Thread(target=find_facts, args=(list(_loading),), name="kvledger-digest", daemon=True).start()


def sources_of(model: "ModelConfig") -> tuple[Source, ...]:
    return tuple(vars(model).get(_LOAD_NOTE, _Load()).sources)


def check_unchanged(model: "ModelConfig", load: "LoadConfig") -> None:
    """Call this after the model's facts have been found.

    Raises:
        UnsupportedError: these facts may describe other files than vLLM has read.
    """
    _loading.clear()  # a later reload is an update, which the scheduler follows
    if changed := _changed_config(model) or _changed_weights(model, load):
        remedy = (
            f"{changed} has changed while the engine was starting, so nothing tells what the engine has loaded; "
            "restart it when the model's files are complete, and the same on all of its hosts"
        )
        raise UnsupportedError("model", model.model, remedy)


def _changed_config(model: "ModelConfig") -> str | None:
    before = vars(model).get(_CONFIG_NOTE)
    if before is None or (now := config_files.reading(model)) is None:
        return None
    # ModelScope's client downloads each file when it is first needed.
    names = before.keys() if config_files.uses_modelscope() else before.keys() | now.keys()
    return next((name for name in sorted(names) if before.get(name) != now.get(name)), None)


def _changed_weights(model: "ModelConfig", load: "LoadConfig") -> Path | None:
    note: _Load | None = vars(model).get(_LOAD_NOTE)
    if note is None and not loading.is_unwatched():  # a program asks for the facts, and has loaded no model
        return None
    # Other loaders than the default one download into the Hub's cache without a sign.
    files = [] if snapshot_commit(place_of(model, load)) else _watched(model, load)
    if note is None:  # VLLM_PLUGINS leaves kvledger out, so only the files' times can tell
        started = _start_of_process()
        return next((file for file in files if file.stat().st_ctime > started), None)
    for file in [*note.states, *files]:
        if not file.exists() or state_of_file(file) != note.states.get(file):
            return file
    return None


def _start_of_process() -> float:
    """On the clock of the files. psutil's own figure may be a second early, because it counts from a rounded boot time."""
    since_boot: float = psutil.Process().create_time() - psutil.boot_time()
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + since_boot
