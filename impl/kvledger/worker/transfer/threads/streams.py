"""The device streams of a rank's transfer threads.

PyTorch hands out 32 streams in turn, and vLLM computes on one of them. If each spare thread took a new stream, some thread
would get vLLM's stream in the end, and its copies would wait behind the forwards. So a new thread takes the stream of a thread
that has ended.
"""

import threading
from collections.abc import Callable
from typing import Any


class ThreadStreams:
    """Thread-safe. No two living threads have the same stream."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._streams: dict[threading.Thread, Any] = {}

    def of_this_thread(self, new_stream: Callable[[], Any]) -> Any:
        """The stream that this thread had before a restart, or that of an ended thread, or else a new stream."""
        this = threading.current_thread()
        with self._lock:
            if this not in self._streams:
                ended = next((thread for thread in self._streams if not thread.is_alive()), None)
                self._streams[this] = new_stream() if ended is None else self._streams.pop(ended)
            return self._streams[this]
