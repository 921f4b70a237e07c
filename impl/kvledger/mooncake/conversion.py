"""Replaces the plain objects of a running store by encrypted ones (`kvledger secret adopt`).

Anybody can write a plain object, and a converted one is authentic for good. So this runs only when the operator says so, or
once in a local store of 0.9.0 (`local_store/first_conversion.py`).

A batch is read, checked, removed, and then put. In the other order, a full store would evict objects that still wait for their
turn. A crash or a failed put therefore loses one batch at most, and a second run continues with the rest.
"""

import ctypes
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate

import numpy as np
from numpy.typing import NDArray

from kvledger.errors import StoreError
from kvledger.keys import ENCRYPTED, FORMATS, HIDDEN, SEED_GROUP, Note, parse_key
from kvledger.mooncake.buffers import registered
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import BAD_FILE, Code, describe, is_final, is_no_space, is_store_down
from kvledger.runtime.clock import running_time

BATCH_BYTES, BATCH_OBJECTS = 32 << 20, 256
ROOM_TIMEOUT_S = 60.0
"""A store with an SSD tier has room again only when its disk has caught up."""
_PAUSE_S = 0.1
CONVERTED, GONE, DAMAGED = "converted", "gone", "damaged"


def plain_keys(keys: Iterable[str]) -> list[str]:
    """Those keys that belong to kvledger's unencrypted blocks and notes."""
    return [key for key in keys if _is_plain(key)]


def _is_plain(key: str) -> bool:
    try:
        group = parse_key(key).group
    except ValueError:
        return False
    is_kept = group < min(Note) or group in (*Note, SEED_GROUP)
    return is_kept and FORMATS[key.partition("@")[0]] not in (ENCRYPTED, HIDDEN)


class Conversion:
    """`plain` and `encrypted` are clients of one store. `sizes` gives the bytes of those objects that are still there."""

    def __init__(
        self,
        plain: StoreClient,
        encrypted: StoreClient,
        sizes: Callable[[list[str]], Mapping[str, int]],
        is_intact: Callable[[str, NDArray[np.uint8]], bool],
    ) -> None:
        self._plain, self._encrypted, self._sizes = plain, encrypted, sizes
        self._is_intact = is_intact
        self._buffer = registered(plain, BATCH_BYTES)
        self.counts = Counter[str]()
        """How many objects are CONVERTED, GONE before they were read, or DAMAGED. A damaged object stays as it is."""
        self.converted: set[str] = set()

    def run(self, keys: Sequence[str]) -> Iterator[None]:
        """Convert these `plain_keys`, and yield after each step. Raises StoreError."""
        for first in range(0, len(keys), BATCH_OBJECTS):
            groups = {key: parse_key(key).group for key in keys[first : first + BATCH_OBJECTS]}
            self._convert_notes({key: group for key, group in groups.items() if group >= min(Note)})
            blocks = [key for key, group in groups.items() if group < min(Note)]
            size_of = self._sizes(blocks) if blocks else {}
            self.counts[GONE] += len(blocks) - len(size_of)
            for batch in _batches(size_of):
                self._convert_blocks(batch)
                yield

    def _convert_notes(self, group_of: Mapping[str, int]) -> None:
        """Anybody may have read the seed of the request logs, so its notes are only removed."""
        if group_of:
            self._plain.remove(list(group_of))
            notes = [key for key, group in group_of.items() if group != SEED_GROUP]
            self._put(notes, lambda keys: [self._encrypted.put_empty(key) for key in keys])
            self.converted.update(group_of)

    def _convert_blocks(self, size_of: Mapping[str, int]) -> None:
        if (needed := sum(size_of.values())) > self._buffer.size:
            self._plain.unregister(self._buffer.address)
            self._buffer = registered(self._plain, needed)
        address_of = dict(zip(size_of, accumulate(size_of.values(), initial=self._buffer.address), strict=False))

        def places(keys: list[str]) -> tuple[list[list[int]], list[list[int]]]:
            return [[address_of[key]] for key in keys], [[size_of[key]] for key in keys]

        read = self._read(list(size_of), places)
        intact = [key for key in read if self._is_intact(key, _row(address_of[key], size_of[key]))]
        self.counts.update({GONE: len(size_of) - len(read), DAMAGED: len(read) - len(intact)})
        if intact:
            self._plain.remove(intact)
            self._put(intact, lambda keys: self._encrypted.put(keys, *places(keys)))
            self.converted.update(intact)

    def _read(
        self, keys: list[str], places: Callable[[list[str]], tuple[list[list[int]], list[list[int]]]]
    ) -> list[str]:
        """The keys whose objects have arrived whole."""
        pointers, sizes = places(keys)
        codes = self._plain.get(keys, pointers, sizes)
        is_bad_file = any(code in BAD_FILE for code in codes)
        if is_bad_file and len(keys) > 1:  # one such file fails the whole call
            return [key for key in keys if self._read([key], places)]
        if failure := next((code for code in codes if is_store_down(code) or not is_final(code)), 0):
            raise StoreError("get", failure, f"{describe(failure)}; when the store works again, repeat the command")
        return [key for key, code, (size,) in zip(keys, codes, sizes, strict=True) if code == size]

    def _put(self, keys: list[str], put: Callable[[list[str]], list[int]]) -> None:
        deadline = running_time() + ROOM_TIMEOUT_S
        while keys:
            codes = zip(keys, put(keys), strict=True)
            failed = {key: code for key, code in codes if code not in (0, Code.OBJECT_ALREADY_EXISTS)}
            self.counts[CONVERTED] += len(keys) - len(failed)
            keys = list(failed)
            for code in failed.values():
                if not is_no_space(code) or running_time() > deadline:
                    remedy = f"{len(keys)} objects are lost; repair that, and repeat the command for the remaining ones"
                    raise StoreError("put", code, f"{describe(code)}; {remedy}")
            if keys:
                time.sleep(_PAUSE_S)


def _batches(size_of: Mapping[str, int]) -> Iterator[dict[str, int]]:
    batch: dict[str, int] = {}
    for key, size in size_of.items():
        if batch and sum(batch.values()) + size > BATCH_BYTES:
            yield batch
            batch = {}
        batch[key] = size
    if batch:
        yield batch


def _row(address: int, size: int) -> NDArray[np.uint8]:
    return np.frombuffer(memoryview((ctypes.c_char * size).from_address(address)), np.uint8)
