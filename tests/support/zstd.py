"""Writes objects of format 3, as releases up to 0.9.0 did with `compression: zstd`."""

import numpy as np
import zstandard


def compress(row) -> int:
    """Compress the object that fills `row`. Returns how many bytes from the row's start are to be stored."""
    parameters = zstandard.ZstdCompressionParameters(
        strategy=zstandard.STRATEGY_FAST, hash_log=6, min_match=7, window_log=17, write_content_size=False
    )
    frame = zstandard.ZstdCompressor(compression_params=parameters).compress(row[1::2].tobytes())
    stored = row[::2].tobytes() + frame
    if len(row) % 2 or len(stored) >= len(row):
        return len(row)
    row[: len(stored)] = np.frombuffer(stored, np.uint8)
    return len(stored)
