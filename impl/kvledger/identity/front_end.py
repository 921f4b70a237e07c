"""Watches vLLM's front end, and tells the scheduler which media of a request vLLM has named by content.

Only the front end knows this, and vLLM offers no hook there. So three of its methods are wrapped (contract G24). The wrappers
change no hash. Without the wrappers a request has no mark, and `media.py` does not share its blocks.
"""

import functools
import inspect
import logging
import threading
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from kvledger.identity.media import HEADER, ChosenNames

logger = logging.getLogger(__name__)

MOST_HASHES = 1 << 16
"""So many items can be on their way from the renderer to the input processor."""


class Hashes:
    """The hashes that this process has computed from content. Thread-safe.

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


def _without_name(uuids: Mapping[str, Sequence[str | None]], modality: str, items: int) -> Iterable[bool]:
    """For each item of the modality, whether the caller gave it no name."""
    if len(given := uuids.get(modality) or ()) == items:
        return [name is None for name in given]
    # Some models derive items from those of another modality, such as the audio of a video.
    return [not _names(uuids)] * items


def _names(uuids: Mapping[str, Sequence[str | None]]) -> list[str]:
    return [name for names in uuids.values() for name in names or () if name is not None]


def _watch_renderer(hashes: Hashes) -> None:
    from PIL.Image import Image
    from vllm.multimodal.hasher import _get_image_id_bytes
    from vllm.multimodal.parse import parse_mm_uuids
    from vllm.renderers.base import BaseRenderer
    from vllm.utils.jsontree import json_iter_leaves

    original = BaseRenderer._process_multimodal  # noqa: SLF001
    signature = inspect.signature(original)
    if not {"mm_data", "mm_uuids"} <= signature.parameters.keys():
        raise AttributeError(f"_process_multimodal has the arguments {list(signature.parameters)}")

    @functools.wraps(original)
    def process_multimodal(*args: Any, **kwargs: Any) -> Any:
        given = signature.bind(*args, **kwargs).arguments
        uuids = parse_mm_uuids(given.get("mm_uuids"))
        for name in _names(uuids):  # first: a call that fails may leave its items in vLLM's cache
            hashes.add(str(name), by_content=False)
        result = original(*args, **kwargs)
        items = (getattr(item, "media", item) for item in json_iter_leaves(dict(given["mm_data"])))
        named_in_exif = any(isinstance(item, Image) and _get_image_id_bytes(item) for item in items)
        for modality, names in result["mm_hashes"].items():
            for name, unnamed in zip(names, _without_name(uuids, modality, len(names)), strict=True):
                hashes.add(str(name), by_content=unnamed and not named_in_exif)
        return result

    BaseRenderer._process_multimodal = process_multimodal  # noqa: SLF001


def _watch_embeddings(hashes: Hashes) -> None:
    """Prompt embeddings beside media become items, too. vLLM hashes them outside `_process_multimodal`."""
    from vllm.multimodal.hasher import MultiModalHasher

    original = MultiModalHasher.hash_kwargs.__func__

    @functools.wraps(original)
    def hash_kwargs(*args: Any, **kwargs: Any) -> Any:
        name = original(*args, **kwargs)
        if kwargs.keys() == {"prompt_embeds"}:
            hashes.add(name, by_content=True)
        return name

    MultiModalHasher.hash_kwargs = classmethod(hash_kwargs)


def _mark_requests(hashes: Hashes) -> None:
    from vllm.v1.engine.input_processor import InputProcessor

    original = InputProcessor.process_inputs

    @functools.wraps(original)
    def process_inputs(*args: Any, **kwargs: Any) -> Any:
        request = original(*args, **kwargs)
        if request.mm_features:
            mark = hashes.mark([item.mm_hash or item.identifier for item in request.mm_features])
            request.trace_headers = {**(request.trace_headers or {}), HEADER: mark}
        return request

    InputProcessor.process_inputs = process_inputs


@functools.cache
def watch_front_end() -> None:
    """Wrap vLLM's methods, once per process. This must happen before vLLM builds its renderer."""
    hashes = Hashes()
    try:
        _watch_renderer(hashes)
        _watch_embeddings(hashes)
        _mark_requests(hashes)
    except (ImportError, AttributeError) as error:
        logger.warning(
            "kvledger cannot see how this vLLM names media (%s). Requests with media are neither stored nor loaded, unless "
            "trust_media_names is set",
            error,
        )
