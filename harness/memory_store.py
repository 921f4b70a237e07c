"""A store client whose store is a dict. It has no faults: `faults.FaultyStore` adds them."""

import ctypes
import re
from collections.abc import Iterable

from kvledger.mooncake.client import HEALTHY, Location, StoreClient
from kvledger.mooncake.codes import Code


def read_memory(ptrs: Iterable[int], sizes: Iterable[int]) -> bytes:
    """What lies in the segments of one object."""
    return b"".join(ctypes.string_at(ptr, size) for ptr, size in zip(ptrs, sizes, strict=True))


def write_memory(ptrs: Iterable[int], sizes: Iterable[int], data: bytes) -> None:
    """Fill the segments of one object, as far as `data` goes."""
    for ptr, size in zip(ptrs, sizes, strict=True):
        ctypes.memmove(ptr, data, min(size, len(data)))
        data = data[size:]


class MemoryStore(StoreClient):
    """Clients with the same `objects` share a store. A transfer raises ValueError if its memory is not registered."""

    def __init__(self, objects: dict[str, bytes] | None = None) -> None:
        self.objects = {} if objects is None else objects
        self.registered: dict[int, int] = {}
        self.kept: set[str] = set()
        """The keys that were put with `keep`."""
        self.closed_in: float | None = None
        """The time that `close` was given."""

    def exists(self, keys: list[str]) -> list[int]:
        return [int(key in self.objects) for key in keys]

    def locate(self, keys: list[str]) -> list[Location]:
        return [Location(0, len(self.objects.get(key, b""))) for key in keys]

    def put(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]], *, keep: bool = False) -> list[int]:
        for key, *segments in zip(keys, ptrs, sizes, strict=True):
            self.check_registered(*segments)
            self.objects.setdefault(key, read_memory(*segments))
        self.kept.update(keys if keep else ())
        return [0] * len(keys)

    def get(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]]) -> list[int]:
        return [self._get(*one) for one in zip(keys, ptrs, sizes, strict=True)]

    def get_parts(self, keys: list[str], ptrs: list[int], sizes: list[int], offsets: list[int]) -> list[int]:
        parts = zip(keys, ptrs, sizes, offsets, strict=True)
        return [self._get(key, [ptr], [size], offset) for key, ptr, size, offset in parts]

    def _get(self, key: str, ptrs: list[int], sizes: list[int], offset: int = 0) -> int:
        if key not in self.objects:
            return int(Code.OBJECT_NOT_FOUND)
        self.check_registered(ptrs, sizes)
        data = self.objects[key][offset : offset + sum(sizes)]
        write_memory(ptrs, sizes, data)
        return len(data)

    def check_registered(self, ptrs: list[int], sizes: list[int]) -> None:
        """Raise ValueError unless each segment lies in registered memory."""
        for ptr, size in zip(ptrs, sizes, strict=True):
            if not any(0 <= ptr - start <= length - size for start, length in self.registered.items()):
                raise ValueError("this memory is not registered")

    def remove(self, keys: list[str]) -> list[int]:
        return [int(Code.OBJECT_NOT_FOUND) if self.objects.pop(key, None) is None else 0 for key in keys]

    def remove_unused(self, keys: list[str]) -> list[int]:
        return self.remove(keys)

    def remove_by_prefix(self, prefix: str, *, force: bool = False) -> int:
        return self.remove_matching(f"^{re.escape(prefix)}", force=force)

    def remove_matching(self, pattern: str, *, force: bool = False) -> int:
        del force
        return len(self.remove([key for key in self.objects if re.search(pattern, key)]))

    def register(self, ptr: int, size: int) -> None:
        self.registered[ptr] = size

    def unregister(self, ptr: int) -> None:
        del self.registered[ptr]

    def health(self) -> int:
        return HEALTHY

    def close(self, timeout_s: float) -> None:
        self.closed_in = timeout_s
