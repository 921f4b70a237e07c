"""Decides whether the identifiers of a request's media (images, audio, video) stand for their content.

vLLM's block hash covers an item's identifier, not the item. The identifier is a hash of the content, or a name that the caller
chose. Both can look the same, so the front end must say which items it has hashed (contract G24).
"""

import functools
import hashlib
import threading
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from kvledger.runtime.faults import Faults
from kvledger.vllm_glue.front_end import watch_media

if TYPE_CHECKING:
    from vllm.v1.request import Request

HEADER = "kvledger-hashed-media"
"""Key in a request's `trace_headers`. The value has one character per item: "1" if the front end has hashed the content."""

MOST_HASHES = 1 << 16
"""So many items can be on their way from the renderer to the input processor."""
_FILTER_BYTES = 16 << 20


class ChosenNames:
    """Every name that a caller has chosen, in a fixed amount of memory (a Bloom filter).

    vLLM's caches keep the caller's item under such a name. If the name is the hash of another picture, vLLM computes that
    picture with the caller's item, too. So a name is never forgotten. A false positive only costs hits.
    """

    def __init__(self) -> None:
        self._bits = bytearray()

    def add(self, name: str) -> None:
        self._bits = self._bits or bytearray(_FILTER_BYTES)
        for byte, bit in _places(name):
            self._bits[byte] |= 1 << bit

    def __contains__(self, name: str) -> bool:
        return bool(self._bits) and all(self._bits[byte] >> bit & 1 for byte, bit in _places(name))


def _places(name: str) -> Iterator[tuple[int, int]]:
    digest = hashlib.sha256(name.encode(errors="replace")).digest()
    return (divmod(number % (8 * _FILTER_BYTES), 8) for number in memoryview(digest).cast("Q"))


class Media:
    """The media of one engine's requests. One thread."""

    def __init__(self, faults: Faults) -> None:
        self._faults = faults
        self._chosen = ChosenNames()

    def note(self, request: "Request") -> None:
        """Remember the names that the request's caller chose. Call this before vLLM computes anything of the request."""
        mark = (request.trace_headers or {}).get(HEADER, "")
        remedy = "send the item without a uuid" if mark else "use vLLM's Python front end (VLLM_USE_RUST_FRONTEND=0)"
        for index, item in enumerate(request.mm_features):
            hashed = mark[index : index + 1] == "1"
            name = item.mm_hash or item.identifier
            if not hashed and name not in self._chosen:
                self._chosen.add(name)
                self._chosen.add(item.identifier)
                self._faults.record(
                    "media not named by content",
                    f"requests with the {item.modality!r:.20} item {name!r:.80} are neither stored nor loaded; {remedy}, "
                    "or, if a name never stands for two items, set trust_media_names and give such engines their own "
                    "cache_prefix",
                )

    def named_by_content(self, request: "Request") -> bool:
        """Whether every identifier of the request means the same item to all engines."""
        if not request.mm_features:
            return True
        self.note(request)
        return not any(
            item.identifier in self._chosen or (item.mm_hash or item.identifier) in self._chosen
            for item in request.mm_features
        )


class Hashes:
    """The hashes that vLLM's front end has computed from content. Thread-safe.

    A hash counts only as the same string object. A caller can send an equal string, but not that object.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._computed: OrderedDict[int, str] = OrderedDict()  # holds each string, so that its id stays unique
        self._chosen = ChosenNames()

    def add(self, name: str, *, by_content: bool) -> None:
        with self._lock:
            if not by_content:
                self._chosen.add(name)
                return
            self._computed[id(name)] = name
            if len(self._computed) > MOST_HASHES:
                self._computed.popitem(last=False)

    def mark(self, names: Sequence[str]) -> str:
        """The value of `HEADER` for a request whose items have these names."""
        with self._lock:
            for name in names:
                if id(name) not in self._computed:
                    self._chosen.add(name)
            return "".join("0" if name in self._chosen else "1" for name in names)


@functools.cache
def watch_front_end() -> None:
    """Once per process, and before vLLM builds its renderer. Without this, no request with media has a mark or is shared."""
    hashes = Hashes()
    watch_media(hashes.add, hashes.mark, HEADER)
