"""Hashes that every rank is known to have stored, within a bound.

What may live here: the set and its bound. Model: the variable `knownStored`, properties `KnownIsStored` and `MissForgets`.
A wrong entry costs a hit, never data: entries go when a lookup misses them, on reset, and the older half of them when
the younger half is full. Only an answer of the store makes an entry young: a save, a load or a recheck. A use proves nothing.
Forgetting a hash is harmless, because a save of a block that the store already has changes nothing.
"""

from collections.abc import Collection, Iterable, Iterator


class KnownHashes:
    """A set of block hashes in two halves. What is noted goes into the young one; when that holds half of `capacity`, it
    becomes the old one, and the old one is forgotten. Whole sets move, so that a burst costs little."""

    def __init__(self, capacity: int) -> None:
        self._half = max(1, capacity // 2)
        self._young: set[bytes] = set()
        self._old: set[bytes] = set()
        self.agings = 0
        """How often the young half has become the old half."""

    def add(self, hashes: Iterable[bytes]) -> None:
        """Note hashes as stored."""
        self._young.update(hashes)
        if len(self._young) >= self._half:
            self._old, self._young = self._young, set()
            self.agings += 1

    def discard(self, hashes: Iterable[bytes]) -> None:
        """Forget hashes that a lookup did not find."""
        gone = set(hashes)
        self._young -= gone
        self._old -= gone

    def clear(self) -> None:
        """Forget everything (cache reset)."""
        self._young, self._old = set(), set()

    def among(self, names: Collection[bytes]) -> set[bytes]:
        """The names that are believed stored."""
        found = self._young.intersection(names)
        if self._old:
            found |= self._old.intersection(names)
        return found

    def has_young(self, names: Iterable[bytes]) -> bool:
        """Whether all these names are in the young half. That is faster than `among`."""
        return self._young.issuperset(names)

    def renew(self, names: Iterable[bytes]) -> None:
        """The store has these blocks. A forgotten name stays forgotten, because its object may be damaged."""
        if self._old and (aged := self._old.intersection(names)):
            self._old -= aged
            self.add(aged)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._young | self._old)

    def __contains__(self, h: object) -> bool:
        return h in self._young or h in self._old
