"""The interface of a store client. `native.py` has the client for Mooncake, and a program may bring its own."""

from collections.abc import Sequence
from types import MethodType
from typing import Any, NamedTuple, Protocol, cast

from kvledger.mooncake.codes import Code
from kvledger.runtime.faults import Faults

__all__ = ["StoreClient"]

HEALTHY, CLOSED, UNREACHABLE = 0, 1, 2  # what `health` answers, as Mooncake does


class Location(NamedTuple):
    """Where an object lies in the process of its memory owner."""

    address: int
    size: int
    endpoint: str = ""


NOWHERE = Location(0, 0)


class StoreClient(Protocol):
    """What ranks and lookups need of a store. Every list has one entry per key; `codes.py` says what entries mean.

    A method with a body is optional: `completed` gives that body to a client that lacks the method.
    """

    def count_faults_in(self, faults: Faults) -> None:
        """Count the client's own faults with those of its user, who exports them as metrics."""
        del faults

    def exists(self, keys: list[str]) -> list[int]:
        """1 stored and complete, 0 not, negative: a code. Each object that is found gets a lease, and is evicted later."""

    def probe(self, keys: list[str]) -> list[int]:
        """Like `exists`, but without leases if `can_probe`."""
        return self.exists(keys)

    def on_disk(self, keys: list[str]) -> list[int]:
        """1 only on a disk, 0 in memory, negative: unknown. The master counts this question as a read."""
        return [int(Code.INTERNAL_ERROR)] * len(keys)

    def locate(self, keys: list[str]) -> list[Location]:
        """NOWHERE for an object that is not in memory, and if the master does not say. Each object found gets a lease."""
        return [NOWHERE] * len(keys)

    def can_probe(self) -> bool:
        """Whether client and master are Mooncake 0.3.14 or later, as far as the last `probe` showed. Does not wait."""
        return False

    def put(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]], *, keep: bool = False) -> list[int]:
        """Write each object as the concatenation of its segments. 0, or a code; never replaces an object.

        With `keep` the store evicts others first, if it can. An object that exists stays as it is.
        """

    def put_near(
        self, owners: Sequence[str], keys: list[str], ptrs: list[list[int]], sizes: list[list[int]], *, keep: bool
    ) -> list[int]:
        """Like `put`. Each object goes to the first of these memory owners that has room, or else to any owner."""
        del owners
        return self.put(keys, ptrs, sizes, keep=keep)

    def get(self, keys: list[str], ptrs: list[list[int]], sizes: list[list[int]]) -> list[int]:
        """Read each object into its segments. The bytes that were read (the caller compares), or a code."""

    def get_parts(self, keys: list[str], ptrs: list[int], sizes: list[int], offsets: list[int]) -> list[int]:
        """Read of each object `size` bytes from `offset` on. The bytes that were read, or a code; a key may come twice."""

    def try_room(self, key: str, size: int) -> int:
        """Reserve room for an object, and give the room back. 0, or the code that a put would get. No bytes move."""
        del key, size
        return int(Code.INTERNAL_ERROR)

    def remove(self, keys: list[str]) -> list[int]:
        """Take these objects out of the store, also while somebody reads them. For each key 0 or a code."""

    def put_empty(self, key: str) -> int:
        """Make an object whose content nobody reads. 0, or a code, also if the object exists. No bytes move."""
        del key
        return int(Code.INTERNAL_ERROR)

    def remove_unused(self, keys: list[str]) -> list[int]:
        """Like `remove`, but an object with a lease stays."""
        return [int(Code.INTERNAL_ERROR)] * len(keys)

    def register(self, ptr: int, size: int) -> None:
        """Make memory known to the transfer engine. Raises StoreError if that fails."""

    def unregister(self, ptr: int) -> None:
        """Undo `register`; harmless after `close`."""

    def remove_by_prefix(self, prefix: str, *, force: bool = False) -> int:
        """Remove every object whose key starts so, except those being read or copied unless `force`. How many, or a code."""

    def remove_matching(self, pattern: str, *, force: bool = False) -> int:
        """Like `remove_by_prefix`, for each key in which this regular expression is found. The master looks at all keys."""
        del pattern, force
        return int(Code.INTERNAL_ERROR)

    def health(self) -> int:
        """0 healthy, 1 closed, 2 the master does not answer. Does not wait."""

    def has_joined(self) -> bool:
        """False until a client that began without its store has joined and tested that store."""
        return True

    def close(self, timeout_s: float) -> None:
        """End all use; waits at most about `timeout_s` for calls in flight. May be repeated."""


_METHODS = frozenset(name for name in vars(StoreClient) if not name.startswith("_"))


class _WithDefaults:
    """Answers with the client's own attribute, or else with the body that `StoreClient` has for the method."""

    def __init__(self, client: object) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Any:
        if name in _METHODS and not hasattr(self._client, name):
            return MethodType(getattr(StoreClient, name), self)
        return getattr(self._client, name)


def completed(client: StoreClient) -> StoreClient:
    """The client with all methods of today's `StoreClient`. It may be written for an earlier one, and need not inherit."""
    return client if all(hasattr(client, name) for name in _METHODS) else cast("StoreClient", _WithDefaults(client))
