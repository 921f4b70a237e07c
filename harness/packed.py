"""Reads packed objects as `docs/internals/formats.md` describes them. It shares no code with kvledger, so it can judge that."""

import struct
from typing import Any

import numpy as np

DISTANCES = np.array([1, 2, 0, 0, -1, -2, 3, 0, -3, -4, 4, -5, -6, -7, 5, -8])
Array = np.ndarray[Any, Any]


def unpacked(stored: bytes) -> bytes:
    """The object of format 2, with one part after the other. Raises ValueError if these bytes are no packed object."""
    try:
        magic, parts, part_bytes = struct.unpack_from("<4sII", stored)
        if magic != b"kvl6":
            raise ValueError(f"a packed object begins with kvl6, and not with {magic!r}")
        reader, runs = _Reader(stored, 12 + 20 * parts), []
        for end in struct.unpack_from(f"<{parts}I", stored, 12):
            runs += [_run(reader, min(4096, part_bytes - done) // 2) for done in range(0, part_bytes, 4096)]
            if reader.at != end:
                raise ValueError(f"a part ends at {reader.at}, and the header says {end}")
    except (struct.error, IndexError) as error:
        raise ValueError(f"a packed object is malformed: {error}") from error
    if len(stored) < reader.at + 16 or any(stored[reader.at :]):
        raise ValueError("a packed object ends with at least 16 zeros")
    return b"".join(runs) + stored[12 + 4 * parts : 12 + 20 * parts]


class _Reader:
    def __init__(self, data: bytes, at: int) -> None:
        self._data, self.at = data, at

    def take(self, count: int, dtype: Any = np.uint8) -> Array:
        found = np.frombuffer(self._data, dtype, count, self.at)
        self.at += found.nbytes
        return found

    def number_for_each(self, count: int, planes: int) -> Array:
        bits = [np.unpackbits(self.take(-(-count // 8)), count=count, bitorder="little") for _ in range(planes)]
        numbers: Array = np.sum([plane << digit for digit, plane in enumerate(bits)], axis=0)
        return numbers


def _run(reader: _Reader, values: int) -> bytes:
    means, (outliers,) = reader.take(4), reader.take(1)
    if outliers == 255:
        return reader.take(2 * values).tobytes()
    rest = reader.take(values).astype(np.uint16)
    codes = reader.number_for_each(values, 2)
    for goes_on, planes in ((3, 2), (7, 3)):
        codes[codes == goes_on] = goes_on + 1 + reader.number_for_each(int((codes == goes_on).sum()), planes)
    by_value = codes.reshape(-1, 32, 8).swapaxes(1, 2).ravel()
    exponents = (np.resize(means.repeat(64), values) + DISTANCES[by_value]).astype(np.uint8)
    listed = reader.take(int(outliers), [("position", "<u2"), ("exponent", "u1")])
    exponents[listed["position"]] = listed["exponent"]
    words: Array = (rest & 0x80) << 8 | exponents.astype(np.uint16) << 7 | rest & 0x7F
    return words.astype("<u2").tobytes()
