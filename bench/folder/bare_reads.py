"""The limit of the disk: threads that only read files, with O_DIRECT and into huge pages."""

import mmap
import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

THREADS = 4
ROW_BYTES = 4 << 20


def seconds(paths: Sequence[Path]) -> float:
    """The time to read these files."""
    sizes = {path: path.stat().st_size for path in paths}
    rows = [_new_row() for _ in range(THREADS)]

    def read(thread: int) -> None:
        for path in paths[thread::THREADS]:
            file, size = os.open(path, os.O_RDONLY | os.O_DIRECT), sizes[path]
            done = os.preadv(file, [rows[thread][: size + -size % mmap.PAGESIZE]], 0)
            os.close(file)
            if done != size:
                raise RuntimeError(f"read {done} bytes of {path}, and not {size}")

    begin = time.perf_counter()
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(read, range(THREADS)))
    return time.perf_counter() - begin


def _new_row() -> memoryview:
    row = mmap.mmap(-1, ROW_BYTES, flags=mmap.MAP_PRIVATE)
    row.madvise(mmap.MADV_HUGEPAGE)
    row.write(bytes(ROW_BYTES))
    return memoryview(row)
