"""Renews Mooncake's leases of the kept blocks. The master evicts no object that has a lease.

A soft pin cannot do this job on Mooncake 0.3.13: only a write of the whole object sets or extends a pin.
"""

from collections.abc import Callable, Collection, Sequence

from kvledger.keys import Form, KeySpace, by_form

KEYS_PER_CALL = 4096


class Leases:
    """The leases of one key epoch. `exists` leases what it finds, and raises if the store fails. One thread writes."""

    def __init__(self, exists: Callable[[list[str]], list[int]], keys: KeySpace, shards: int, epoch: str) -> None:
        self._exists = exists
        self._keys = keys
        self._epoch = epoch
        self._forms = keys.forms_of_all_blocks(shards)
        self._seen_as: dict[bytes, Form] = {}
        self.found: set[bytes] = set()
        """Blocks that the store had at the last question."""

    def search(self, names: Collection[bytes]) -> None:
        """Lease these blocks, whichever engine has stored them.

        A block in an outdated form, such as that of the old secret, is searched again. A save may have stored it under
        the engine's own key, and that object must stay.
        """
        left = [name for name in names if name not in self.found]
        outdated = {form for form in self._forms if form.is_outdated}
        left += [name for name in names if name in self.found and self._seen_as.get(name) in outdated]
        for form in self._forms:
            found = set(self._lease(list(filter(form.may_hold, left)), form))
            left = [name for name in left if name not in found]
            self._seen_as.update(dict.fromkeys(found, form))
            self.found.update(found)

    def renew(self, kept: Collection[bytes]) -> None:
        """Lease the kept blocks that were ever found: after a failover the master denies objects for a moment."""
        self._seen_as = {name: form for name, form in self._seen_as.items() if name in kept}
        found: set[bytes] = set()
        for form, names in by_form(self._seen_as, self._seen_as.values()).items():
            found.update(self._lease(names, form))
        self.found = found

    def _lease(self, names: Sequence[bytes], form: Form) -> list[bytes]:
        """Returns the blocks of which the store has every shard."""
        whole: list[bytes] = []
        for start in range(0, len(names), KEYS_PER_CALL):
            left = names[start : start + KEYS_PER_CALL]
            for shard in self._forms[form]:
                keys = form.keys(self._keys, left, shard=shard, epoch=self._epoch)
                answers = self._exists(keys) if keys else []
                left = [name for name, answer in zip(left, answers, strict=True) if answer == 1]
            whole += left
        return whole
