"""Blocks that the store has under other keys: from engines of another tensor parallel size, or in another format.

Spec: `InStore` (whoever stored it). A block counts as found if one engine's shards of it are all there.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from kvledger.keys import Form, KeySpace, by_form
from kvledger.lookup.questions import Lookup, leading
from kvledger.mooncake.codes import IN_OLD_STORE, STORED

Forms = Mapping[Form, range]
"""See `KeySpace.forms`."""


@dataclass(slots=True, eq=False)
class Stretch:
    """Names of one lookup that are asked for together, in one form."""

    lookup: Lookup
    names: Sequence[bytes]
    form: Form
    shards: Sequence[int]
    found: list[int] = field(default_factory=list)
    """For each name 1 if every shard is there, 0 if one is not, or a code."""
    in_old_store: set[bytes] = field(default_factory=set)

    def keys(self, space: KeySpace) -> list[str]:
        """What to ask the store, shard by shard."""
        epoch = self.lookup.epoch
        return [key for s in self.shards for key in self.form.keys(space, self.names, shard=s, epoch=epoch)]

    def hear(self, answers: Sequence[Sequence[int]]) -> None:
        """The store's answer for each shard and name."""
        blocks = list(zip(*answers, strict=True))
        self.found = [1 if STORED.issuperset(each) else min(0, *each) for each in blocks]
        if any(IN_OLD_STORE in shard for shard in answers):
            each_name = zip(self.names, blocks, self.found, strict=True)
            self.in_old_store = {name for name, each, found in each_name if found == 1 and IN_OLD_STORE in each}

    def note(self, name: bytes) -> None:
        """The hit gets this block as it was found here."""
        self.lookup.forms[name] = self.form
        self.lookup.in_old_store.discard(name)
        if name in self.in_old_store:
            self.lookup.in_old_store.add(name)

    @property
    def leading(self) -> int:
        """Blocks before the first that is not there."""
        return leading(self.found)

    @property
    def failed(self) -> bool:
        """Whether nobody knows what is behind them, because the store failed to answer."""
        return self.leading < len(self.found) and self.found[self.leading] < 0


def as_found(lookup: Lookup, names: Sequence[bytes], forms: Forms) -> list[Stretch]:
    """These blocks of a hit, each in the form in which it was found."""
    own = next(iter(forms))
    groups = by_form(names, (lookup.forms.get(name, own) for name in names))
    return [Stretch(lookup, alike, form, forms[form]) for form, alike in groups.items()]


def find_elsewhere(stretches: Sequence[Stretch], forms: Forms, ask: Callable[[Sequence[Stretch]], None]) -> None:
    """Add what the store has in the other `forms`. Where a lookup ends, one object of each form says whether there is more.

    A miss costs one more call, for all lookups together. A scan asks for one object of each form for all its names.
    """
    _, *others = forms
    scans = [(one, form) for one in stretches if one.lookup.scanning and not one.failed for form in others]
    seen = [Stretch(one.lookup, one.names, form, forms[form][-1:]) for one, form in scans]
    if seen:
        ask(seen)
    for (one, _), there in zip(scans, seen, strict=True):
        one.found = [1 if theirs == 1 else own for own, theirs in zip(one.found, there.found, strict=True)]
    ends = [one for one in stretches if others and not one.lookup.scanning]
    while ends := [one for one in ends if one.leading < len(one.names) and not one.failed]:
        signs = [
            [Stretch(one.lookup, [one.names[one.leading]], form, forms[form][-1:]) for form in others] for one in ends
        ]
        ask([sign for mine in signs for sign in mine])
        more = [
            [
                Stretch(one.lookup, one.names[one.leading :], sign.form, forms[sign.form])
                for sign in mine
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
                there.note(one.names[i])
    return one.leading > first
