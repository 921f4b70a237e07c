"""Blocks that the store has under other keys: from engines of another tensor parallel size, or in format 1.

Spec: `InStore` (whoever stored it). A block counts as found if one engine's shards of it are all there.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from kvledger.keys import KeySpace, old_key
from kvledger.lookup.questions import Lookup, leading


@dataclass(slots=True, eq=False)
class Stretch:
    """Names of one lookup that are asked for together, as an engine stores them that divides the heads in `of` shards (0: as
    this one does)."""

    lookup: Lookup
    names: Sequence[bytes]
    shards: Sequence[int]
    of: int = 0
    old: bool = False
    """Whether the keys are those of format 1."""
    found: list[int] = field(default_factory=list)
    """For each name 1 if every shard is there, 0 if one is not, or a code."""

    def keys(self, space: KeySpace) -> list[str]:
        """What to ask the store, shard by shard."""
        epoch = self.lookup.epoch
        keys = [
            key for s in self.shards for key in space.object_keys(shard=s, names=self.names, epoch=epoch, of=self.of)
        ]
        return list(map(old_key, keys)) if self.old else keys

    def hear(self, answers: Sequence[Sequence[int]]) -> None:
        """The store's answer for each shard and name."""
        self.found = [1 if each.count(1) == len(each) else min(0, *each) for each in zip(*answers, strict=True)]

    @property
    def leading(self) -> int:
        """Blocks before the first that is not there."""
        return leading(self.found)

    @property
    def failed(self) -> bool:
        """Whether nobody knows what is behind them, because the store failed to answer."""
        return self.leading < len(self.found) and self.found[self.leading] < 0


def other_writers(keys: KeySpace, shards: int) -> list[tuple[range, int, bool]]:
    """The other forms in which a block may be stored, the best first: `Stretch.shards`, `of` and `old`."""
    sizes = [(range(shards), 0)]
    if keys.heads is not None:
        stages = shards // keys.heads.shards
        sizes += [(range(of * stages), of) for of in keys.heads.others()]
    return [(*size, False) for size in sizes[1:]] + [(*size, True) for size in sizes if keys.reads_old]


def needed_by_writer(lookup: Lookup, shards: int, others: Sequence[tuple[range, int, bool]]) -> list[Stretch]:
    """The blocks that a load of the hit reads, each in the form in which it was found."""
    needed = lookup.needed()
    return [
        Stretch(lookup, names, its_shards, of, old)
        for its_shards, of, old in [(range(shards), 0, False), *(others if lookup.elsewhere else ())]
        if (names := [name for name in needed if lookup.elsewhere.get(name, (0, False)) == (of, old)])
    ]


def find_elsewhere(
    stretches: Sequence[Stretch], others: Sequence[tuple[range, int, bool]], ask: Callable[[Sequence[Stretch]], None]
) -> None:
    """Add what `other_writers` have stored. Where a lookup ends, one object of each writer says whether there is more.

    A miss costs one more call, for all lookups together.
    """
    ends = list(stretches) if others else []
    while ends := [one for one in ends if one.leading < len(one.names) and not one.failed]:
        signs = [
            [Stretch(one.lookup, [one.names[one.leading]], shards[-1:], of, old) for shards, of, old in others]
            for one in ends
        ]
        ask([sign for mine in signs for sign in mine])
        more = [
            [
                Stretch(one.lookup, one.names[one.leading :], *w)
                for w, sign in zip(others, mine, strict=True)
                if sign.leading
            ]
            for one, mine in zip(ends, signs, strict=True)
        ]
        ask([there for writers in more for there in writers])
        ends = [one for one, writers in zip(ends, more, strict=True) if _add(one, writers)]


def _add(one: Stretch, writers: Sequence[Stretch]) -> bool:
    """Note what the writers have, from the first missing block on. True if they have that block."""
    first = one.leading
    for there in writers:
        for i, found in enumerate(there.found, first):
            if found == 1 and one.found[i] != 1:
                one.found[i] = 1
                one.lookup.elsewhere[one.names[i]] = there.of, there.old
    return one.leading > first
