"""Seals the objects of a save with several threads. The cipher is slow, and the blocks of the save stay pinned meanwhile."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait

from kvledger.secret import Secret
from kvledger.worker.memory.compression import Row, pack
from kvledger.worker.memory.sealing import seal

MOST_THREADS = 4
LEAST_BYTES = 1 << 20
"""For one thread. Handing less work to another thread costs more than it saves."""

ToSeal = tuple[str, Row, Row]
"""An object's key, its private row, and its staging row."""


class Sealers:
    """`threads` includes the caller's thread. The other threads start when they are first needed."""

    def __init__(self, threads: int, *, compress: bool) -> None:
        self._threads = min(threads, MOST_THREADS)
        self._compress = compress
        self._pool = ThreadPoolExecutor(max(1, self._threads - 1), "kvledger-seal")

    def seal(self, secret: Secret, objects: Sequence[ToSeal]) -> list[int]:
        """Returns the size of each sealed object. No thread touches the rows afterwards, also if this raises."""
        total_bytes = sum(len(plain) for _, plain, _ in objects)
        count = max(1, min(self._threads, len(objects), total_bytes // LEAST_BYTES))
        own, *others = (objects[len(objects) * n // count : len(objects) * (n + 1) // count] for n in range(count))
        parts = []
        try:
            for part in others:
                parts.append(self._pool.submit(self._seal_each, secret, part))  # noqa: PERF401 - a submit may raise
            sizes = self._seal_each(secret, own)
        finally:
            wait(parts)  # these threads only compute, so they end by themselves
        return sizes + [size for part in parts for size in part.result()]

    def _seal_each(self, secret: Secret, objects: Sequence[ToSeal]) -> list[int]:
        sizes = []
        for key, plain, target in objects:
            size = pack(plain) if self._compress else len(plain)
            sizes.append(seal(secret, key, plain[:size], target))
        return sizes

    def close(self) -> None:
        self._pool.shutdown(wait=False)
