"""Blocks that the store has from engines of another tensor parallel size, whose objects hold more heads, or fewer.

Spec: `InStore` (whoever stored it). A block counts as found if one engine's shards of it are all there.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from kvledger.keys import Heads, KeySpace
from kvledger.lookup.questions import Lookup, leading


@dataclass(slots=True, eq=False)
class Stretch:
    """Names of one lookup that are asked for together, as an engine stores them that divides the heads in `of` shards (0: as
    this one does)."""

    lookup: Lookup
    names: Sequence[bytes]
    shards: Sequence[int]
    of: int = 0
    found: list[int] = field(default_factory=list)
    """For each name 1 if every shard is there, 0 if one is not, or a code."""

    def keys(self, space: KeySpace) -> list[str]:
        """What to ask the store, shard by shard."""
        epoch = self.lookup.epoch
        return [
            key for s in self.shards for key in space.object_keys(shard=s, names=self.names, epoch=epoch, of=self.of)
        ]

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


def find_elsewhere(
    stretches: Sequence[Stretch], heads: Heads, stages: int, ask: Callable[[Sequence[Stretch]], None]
) -> None:
    """Add what others have stored. Where a lookup ends, one object of each size says whether there is more to ask.

    `stages` of pipeline parallelism have the same shards each. A miss costs one more call, for all lookups together.
    """
    others = heads.others()
    ends = [one for one in stretches if others and one.leading < len(one.names) and not one.failed]
    while ends:
        signs = [
            replace(one, names=one.names[one.leading : one.leading + 1], shards=[of * stages - 1], of=of, found=[])
            for one in ends
            for of in others
        ]
        ask(signs)
        more = []
        for one in ends:
            mine, signs = signs[: len(others)], signs[len(others) :]
            of = next((sign.of for sign in mine if sign.found == [1]), 0)
            if of:
                more.append(
                    (one, replace(one, names=one.names[one.leading :], shards=range(of * stages), of=of, found=[]))
                )
        ask([there for _, there in more])
        ends = [one for one, there in more if _add(one, there) and one.leading < len(one.names) and not one.failed]


def _add(one: Stretch, there: Stretch) -> bool:
    """Note what was found `there`, from the first block on that is missing; whether that was among it."""
    first = one.leading
    for i, found in enumerate(there.found, first):
        if found == 1 and one.found[i] != 1:
            one.found[i] = 1
            one.lookup.elsewhere[one.names[i]] = there.of
    return one.leading > first
