"""Adapters by content: vLLM's block hash covers an adapter's name and path, this what lies behind them."""

import contextlib
import hashlib
import json
import logging
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from kvledger.identity.adapter_numbers import AdapterNumbers
from kvledger.identity.digest_cache import state_of_file
from kvledger.identity.weights import SUFFIXES, weights_digest
from kvledger.identity.written_adapters import WrittenAdapters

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


@dataclass(slots=True)
class Seen:
    """An adapter as it was at its first request. `salt` None: it cannot be told what an engine computes with it."""

    state: tuple[object, ...]
    salt: bytes | None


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
        self._seen: dict[str, Seen] = {}
        self._when_added: dict[str, dict[int, tuple[object, ...]]] = {}
        """By path and number: the files that the ranks have read. They keep one copy for each number."""
        self._paths_of_name: dict[str, set[str]] = {}

    def added(self, lora: "LoRARequest") -> None:
        """vLLM's `add_lora` has succeeded."""
        needs_digest = self._needs_digest(lora)
        if needs_digest:
            self.written.expect_write()
        if needs_digest or lora.load_inplace:
            self.written.removed(lora.lora_int_id)
        self.written.may_load(lora.lora_int_id, in_place=False)
        self.written.loaded([lora])
        states = self._when_added.setdefault(lora.lora_path, {})
        if lora.load_inplace or lora.lora_int_id not in states:
            with contextlib.suppress(OSError, RuntimeError):  # the first request reports it
                states[lora.lora_int_id] = _state(lora)
        self._give_up(self.numbers.added(lora), _OTHER_ADAPTER)

    def _needs_digest(self, lora: "LoRARequest") -> bool:
        """Whether files cannot name the added adapter: it has come as tensors, or its path has had other content."""
        with contextlib.suppress(OSError, RuntimeError):
            state = _state(lora)
            seen = self._seen.get(lora.lora_path)
            return not state or bool(getattr(lora, "lora_tensors", None)) or (seen is not None and seen.state != state)
        return True

    def failed_to_add(self, lora: "LoRARequest") -> None:
        """vLLM's `add_lora` has failed. Some ranks may have read the files, and other ranks keep what they had."""
        self.written.may_be_removed()
        with contextlib.suppress(OSError, RuntimeError):  # the first request reports it
            if state := _state(lora):
                self._when_added.setdefault(lora.lora_path, {}).setdefault(lora.lora_int_id, state)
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
        ran_alone = request.num_output_tokens > 0 and self._seen.get(lora.lora_path, Seen((), None)).salt is not None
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
        """The first call for a path reads the adapter. Later calls look at its files' sizes, times and inodes."""
        path = lora.lora_path
        if path not in self._seen or self._seen[path].salt is not None:
            try:
                self._check(lora)
            except (OSError, ValueError, RuntimeError) as error:
                # vLLM may be done with them: no reason to end a request
                self._give_up([path], f"its files cannot be read ({error})")
        return self._seen[path].salt

    def _check(self, lora: "LoRARequest") -> None:
        path, state = lora.lora_path, _state(lora)
        seen = self._seen.get(path)
        if not state:
            self._give_up([path], "its files are not in a directory on this host; give its path instead of a name")
        elif any(state != earlier for earlier in ([seen.state] if seen else self._when_added.get(path, {}).values())):
            self._give_up([path], "its files or their form changed; load the new ones under another path")
        elif seen is None:
            self._seen[path] = Seen(state, _content(Path(path).expanduser(), lora, full=self._full))

    def _give_up(self, paths: Iterable[str], why: str) -> None:
        for path in paths:
            if path not in self._seen or self._seen[path].salt is not None:
                self._seen[path] = Seen((), None)
                logger.warning(
                    "kvledger: until the engine restarts or reads the adapter in the ranks, blocks of the adapter with "
                    "lora_path %s are neither stored nor loaded: %s",
                    path,
                    why,
                )


def _files(path: Path) -> list[Path]:
    if not path.is_dir():
        return []
    return sorted(p for p in path.iterdir() if p.name == CONFIG or p.suffix in SUFFIXES)


def _state(lora: "LoRARequest") -> tuple[object, ...]:
    """Changes whenever vLLM would read something else. Empty without files; RuntimeError for `~` without a home folder."""
    files = _files(Path(lora.lora_path).expanduser())
    return (lora.is_3d_lora_weight, *map(state_of_file, files)) if files else ()


def _content(path: Path, lora: "LoRARequest", *, full: bool) -> bytes:
    files = _files(path)
    config = json.loads((path / CONFIG).read_text(encoding="utf-8")) if path / CONFIG in files else {}
    if not isinstance(config, dict):
        raise ValueError(f"{CONFIG} holds no JSON object")
    facts = {
        "config": {name: value for name, value in config.items() if name not in _VOLATILE},
        # A trainer writes thousands of adapters, and each would leave an entry in the cache of digests.
        "weights": weights_digest([p for p in files if p.name != CONFIG], full=full, cache=None),
        "3d": bool(lora.is_3d_lora_weight),
    }
    return hashlib.sha256(json.dumps(facts, sort_keys=True).encode()).digest()
