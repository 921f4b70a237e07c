"""Runs in vLLM's front end, and tells the scheduler which media of a request vLLM has named by content.

If the front end cannot be watched, a request has no mark, and `media.py` does not share its blocks.
"""

import functools
import threading
from collections import OrderedDict
from collections.abc import Sequence

from kvledger.identity.media import HEADER, ChosenNames
from kvledger.vllm_glue.front_end import watch_media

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


@functools.cache
def watch_front_end() -> None:
    """Once per process, and before vLLM builds its renderer."""
    watch_media(Hashes(), HEADER)
