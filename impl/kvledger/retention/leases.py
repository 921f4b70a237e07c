"""Renews Mooncake's leases of the kept blocks. The master evicts no object that has a lease.

A soft pin cannot do this job on Mooncake 0.3.13: only a write of the whole object sets or extends a pin.
"""

from collections.abc import Callable, Collection, Sequence

from kvledger.keys import KeySpace, old_key
from kvledger.lookup.other_writers import other_writers

KEYS_PER_CALL = 4096

Form = tuple[range, int, bool]
"""The keys that a block has in the store: see `other_writers`."""


class Leases:
    """The leases of one key epoch. `exists` leases what it finds, and raises if the store fails. One thread writes."""

    def __init__(self, exists: Callable[[list[str]], list[int]], keys: KeySpace, shards: int, epoch: str) -> None:
        self._exists = exists
        self._keys = keys
        self._epoch = epoch
        self._forms: list[Form] = [(range(shards), 0, False), *other_writers(keys, shards)]
        self._seen_as: dict[bytes, Form] = {}
        self.found: set[bytes] = set()
        """Blocks that the store had at the last question."""

    def search(self, names: Collection[bytes]) -> None:
        """Lease these blocks, whichever engine has stored them."""
        for form in self._forms:
            found = self._lease([name for name in names if name not in self.found], form)
            self._seen_as.update(dict.fromkeys(found, form))
            self.found.update(found)

    def renew(self, kept: Collection[bytes]) -> None:
        """Lease the kept blocks that were ever found: after a failover the master denies objects for a moment."""
        self._seen_as = {name: form for name, form in self._seen_as.items() if name in kept}
        found: set[bytes] = set()
        for form in self._forms:
            found.update(self._lease([name for name, its in self._seen_as.items() if its is form], form))
        self.found = found

    def _lease(self, names: Sequence[bytes], form: Form) -> list[bytes]:
        """Returns the blocks of which the store has every shard."""
        (shards, of, old), whole = form, list[bytes]()
        for start in range(0, len(names), KEYS_PER_CALL):
            left = names[start : start + KEYS_PER_CALL]
            for shard in shards:
                keys = self._keys.object_keys(shard=shard, names=left, epoch=self._epoch, of=of)
                answers = self._exists(list(map(old_key, keys)) if old else keys) if keys else []
                left = [name for name, answer in zip(left, answers, strict=True) if answer == 1]
            whole += left
        return whole
