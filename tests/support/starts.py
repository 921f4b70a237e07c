"""Engines that start, work and stop, one after the other in one process, and what the process has afterwards.

`python -m tests.support.starts FOLDER COUNT` prints what it had after each, and in the end, one JSON object a line.
"""

import contextlib
import ctypes
import gc
import json
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil

from kvledger.local_store.attachment import running_local_store
from tests.support.live import PROMPT, live_engine, on_embedded
from tests.support.processes import wait_until

PER_STORE = 10
"""Engines that share a store before it ends, too."""
POOLED_S = 300
"""Mooncake's pool keeps its connections to an ended master for a minute or two."""


class _HeapFigures(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = (("before", ctypes.c_size_t * 8), ("free_bytes", ctypes.c_size_t), ("behind", ctypes.c_size_t))


_heap_figures = ctypes.CDLL(None).mallinfo2
_heap_figures.restype = _HeapFigures


def possessions() -> dict[str, int]:
    """Of this process: threads, open files and sockets, child processes, shared memory, and its used memory in KiB."""
    free_kib = _heap_figures().free_bytes >> 10  # the holes in glibc's heap grow by about 250 KiB with each engine
    own = Path("/proc/self")
    status = (own / "status").read_text()
    children = []
    for task in (own / "task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread has just ended
            children += (task / "children").read_text().split()
    return {
        "threads": len(list((own / "task").iterdir())),
        "files": len(os.listdir(own / "fd")),
        "children": len(children),
        "shared": len(re.findall(r"/dev/shm|/memfd:|/SYSV", (own / "maps").read_text())),
        "KiB": int(re.findall(r"RssAnon:\s+(\d+)", status)[0]) - free_kib,
    }


def starts(folder: Path, count: int) -> Iterator[dict[str, int]]:
    """What there is after each engine. Every other one loads what the one before it has saved."""
    for first in range(0, count, PER_STORE):
        with running_local_store(folder, 32 << 20) as store:
            for number in range(first, min(first + PER_STORE, count)):
                around = on_embedded(folder, embedded_linger_s=0.0, cache_prefix=str(number // 2))
                with live_engine(store, around=around) as engine:
                    hit = engine.serve("a", PROMPT)
                    if bool(hit) != bool(number % 2):
                        raise RuntimeError(f"engine {number} has found {hit} tokens")
                del engine
                gc.collect()  # what an engine is made of refers to itself, and keeps its staging memory until it is found
                yield possessions()


if __name__ == "__main__":
    gc.freeze()  # vLLM's million objects stay
    for had in starts(Path(sys.argv[1]), int(sys.argv[2])):
        print(json.dumps(had), flush=True)
    wait_until(lambda: not psutil.Process().net_connections("tcp"), POOLED_S, pause_s=1.0)
    print(json.dumps(possessions()), flush=True)
