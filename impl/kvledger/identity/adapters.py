"""Adapters by content: vLLM's block hash covers an adapter's name and path, this what lies behind them."""

import hashlib
import json
import logging
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from kvledger.identity.adapter_numbers import AdapterNumbers
from kvledger.identity.ranks import Ranks
from kvledger.identity.weights import SUFFIXES, weights_digest
from kvledger.identity.written_adapters import WrittenAdapters
from kvledger.runtime.file_watch import FileState

if TYPE_CHECKING:
    from vllm.lora.request import LoRARequest
    from vllm.v1.request import Request

logger = logging.getLogger(__name__)

CONFIG = "adapter_config.json"
# Of the adapter's configuration: names of things, no numbers.
_VOLATILE = ("base_model_name_or_path", "revision", "peft_version", "inference_mode")
_OTHER_ADAPTER = (
    "vLLM may compute a request for this path with another adapter that has the same number; let the requests of an adapter "
    "end before you replace it, or load the new adapter under another name"
)


class Files(NamedTuple):
    """An adapter's files. Without a `salt`, `obstacle` says why they name no adapter."""

    salt: bytes | None = None
    states: Mapping[Path, FileState] = {}
    """Those of the first reading of this content. So files that had other content in between differ from their former selves."""
    obstacle: str = ""


_ABSENT = Files(obstacle="its files are not in a directory on this host; give its path instead of a name")


class Adapters:
    """The adapters of this engine. One thread.

    vLLM reads an adapter once and keeps it, or not. When its files change later, or another adapter takes its number, nobody
    outside can tell which of the two a block was computed with. The local prefix cache keeps such blocks. So from then on nothing
    is shared under that path until the engine is restarted, unless `written` knows the adapter from the ranks.

    Without `full`, large adapters are known by samples of their files.
    """

    def __init__(self, *, full: bool = True) -> None:
        self._full = full
        self.numbers = AdapterNumbers()
        self.written = WrittenAdapters()
        self.remote_ranks: Ranks | None = None
        self._last_read: dict[str, tuple[object, Files]] = {}
        self._seen: dict[str, Files] = {}
        """By path: the files at the first request. They lose their salt if nothing tells what the engine computes with."""
        self._when_added: dict[str, dict[int, Files]] = {}
        """By path and number: the files that the ranks have read. They keep one copy for each number."""
        self._paths_of_name: dict[str, set[str]] = {}

    def added(self, lora: "LoRARequest") -> None:
        """vLLM's `add_lora` has succeeded."""
        files = self._files_of(lora)
        # Files cannot name the adapter if it has come as tensors, or if its path has had other content.
        seen = self._seen.get(lora.lora_path, files)
        needs_digest = files.salt is None or bool(getattr(lora, "lora_tensors", None)) or seen != files
        if needs_digest:
            self.written.expect_write()
        if needs_digest or lora.load_inplace:
            self.written.removed(lora.lora_int_id)
        self.written.may_load(lora.lora_int_id, in_place=False)
        self.written.loaded([lora])
        by_number = self._when_added.setdefault(lora.lora_path, {})
        if lora.load_inplace or lora.lora_int_id not in by_number:
            by_number[lora.lora_int_id] = files
        self._give_up(self.numbers.added(lora), _OTHER_ADAPTER)

    def failed_to_add(self, lora: "LoRARequest") -> None:
        """vLLM's `add_lora` has failed. Some ranks may have read the files, and other ranks keep what they had."""
        self.written.may_be_removed()
        if (files := self._files_of(lora)) is not _ABSENT:
            self._when_added.setdefault(lora.lora_path, {}).setdefault(lora.lora_int_id, files)
        self._give_up(self.numbers.failed_to_add(lora), _OTHER_ADAPTER)

    def removed(self, lora_int_id: int) -> None:
        """vLLM's `remove_lora` has succeeded."""
        self.written.removed(lora_int_id)
        for number, in_place in self.numbers.in_use():
            self.written.may_load(number, in_place=in_place)
        self._give_up(self.numbers.removed(lora_int_id), _OTHER_ADAPTER)

    def may_be_dropped(self) -> None:
        """A call to the ranks may have removed all their adapters."""
        self._give_up(self.numbers.may_be_dropped(), _OTHER_ADAPTER)

    def arrived(self, request: "Request") -> None:
        """vLLM will compute and cache blocks with the request's adapter, even if the request neither saves nor loads."""
        lora = request.lora_request
        self._paths_of_name.setdefault(lora.lora_name, set()).add(lora.lora_path)
        self._give_up(self.numbers.arrived(request.request_id, lora), _OTHER_ADAPTER)
        self.written.may_load(lora.lora_int_id, in_place=lora.load_inplace)
        self.salt(lora)

    def ended(self, request: "Request") -> None:
        """vLLM computes nothing more for this request with an adapter."""
        lora = request.lora_request
        ran_alone = request.num_output_tokens > 0 and self._seen.get(lora.lora_path, _ABSENT).salt is not None
        self.numbers.ended(request.request_id, lora, ran_alone=ran_alone)

    def may_mix_media(self, request: "Request") -> bool:
        """Up to 0.34 vLLM caches what an adapter's vision tower has computed by the adapter's name, and not by its path."""
        name = request.lora_request.lora_name
        return len(self._paths_of_name.get(name, ())) > 1 and any(
            item.identifier == f"{name}:{item.mm_hash}" for item in request.mm_features
        )

    def salt(self, lora: "LoRARequest | None") -> bytes | None:
        """What is mixed into block hashes for the adapter: `b""` without one, None if blocks must not be shared."""
        return b"" if lora is None else self.written.salt(lora, self._salt_of_files)

    def _salt_of_files(self, lora: "LoRARequest") -> bytes | None:
        path = lora.lora_path
        seen = self._seen.get(path)
        if seen is None or seen.salt is not None:
            files = self._files_of(lora)
            if files.salt is None:
                self._give_up([path], files.obstacle)
            elif any(files != earlier for earlier in ([seen] if seen else self._when_added.get(path, {}).values())):
                self._give_up([path], "its files or their form changed; load the new ones under another path")
            else:
                self._seen[path] = files
        return self._seen[path].salt

    def _files_of(self, lora: "LoRARequest") -> Files:
        """It reads the files again whenever their sizes, times or inodes have changed."""
        when, files = self._last_read.pop(lora.lora_path, (None, _ABSENT))
        try:
            if not (states := _states(lora)):
                return _ABSENT
            now = lora.is_3d_lora_weight, states
            salt = files.salt if when == now else _content(lora, states, full=self._full)
            if salt != files.salt or not all(new.is_same_file(files.states.get(at)) for at, new in states.items()):
                if _states(lora) != states:  # vLLM may have read other bytes
                    return Files(obstacle="its files have changed while they were read; load them under another path")
                read = partial(Adapters(full=self._full).salt, lora)
                if self.remote_ranks and not self.remote_ranks.all_find(salt, read):
                    return Files(obstacle="its files differ between the engine's hosts; give all hosts the same files")
                files = Files(salt, states)
        except (OSError, ValueError, RuntimeError) as error:  # vLLM may be done with them: no reason to end a request
            return Files(obstacle=f"its files cannot be read ({error})")
        self._last_read[lora.lora_path] = now, files
        return files

    def _give_up(self, paths: Iterable[str], why: str) -> None:
        for path in paths:
            if path not in self._seen or self._seen[path].salt is not None:
                self._seen[path] = Files()
                logger.warning(
                    "kvledger: until the engine restarts or reads the adapter in the ranks, blocks of the adapter with "
                    "lora_path %s are neither stored nor loaded: %s",
                    path,
                    why,
                )


def _states(lora: "LoRARequest") -> dict[Path, FileState]:
    """Raises RuntimeError for `~` without a home folder."""
    path = Path(lora.lora_path).expanduser()
    files = sorted(path.iterdir()) if path.is_dir() else []
    return {file: FileState.of(file) for file in files if file.name == CONFIG or file.suffix in SUFFIXES}


def _content(lora: "LoRARequest", files: Collection[Path], *, full: bool) -> bytes:
    texts = (file.read_text(encoding="utf-8") for file in files if file.name == CONFIG)
    config = json.loads(next(texts, "{}"))
    if not isinstance(config, dict):
        raise ValueError(f"{CONFIG} holds no JSON object")
    facts = {
        "config": {name: value for name, value in config.items() if name not in _VOLATILE},
        # A trainer writes thousands of adapters, and each would leave an entry in the cache of digests.
        "weights": weights_digest([p for p in files if p.name != CONFIG], full=full, cache=None),
        "3d": bool(lora.is_3d_lora_weight),
    }
    return hashlib.sha256(json.dumps(facts, sort_keys=True).encode()).digest()
