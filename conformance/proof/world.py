"""The two worlds that formulas are read in: sets of any finite size, and sets of at most n members.

In the first, quantifiers are the solver's and a cardinality is an unknown number that obeys the rules of `counting`. In the
second, quantifiers are written out and cardinalities counted: no rule is needed, an answer is final, and a model is a state.
"""

import abc
import functools
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import z3

from conformance.proof import counting
from conformance.proof.values import BOOLEAN, INTEGER, TEXT, Mismatch


@dataclass(frozen=True, slots=True)
class Names:
    """What a module's formulas can name: its constant sets and the string literals."""

    sets: tuple[str, ...]
    texts: tuple[str, ...]
    finite: frozenset[str]
    """Constant sets that are assumed to be finite."""


class World(abc.ABC):
    """Sorts, literals, quantifiers and cardinalities."""

    def __init__(self, names: Names) -> None:
        self.names = names
        self._sorts = {BOOLEAN: z3.BoolSort(), INTEGER: z3.IntSort()}
        self._fresh = itertools.count()

    def sort(self, atom: str) -> z3.SortRef:
        if atom not in self._sorts:
            raise Mismatch(f"a name bound to {atom}")
        return self._sorts[atom]

    def fresh(self, hint: str) -> str:
        """A name that nothing else has."""
        return f"{hint}!{next(self._fresh)}"

    @abc.abstractmethod
    def text(self, literal: str) -> z3.ExprRef: ...

    @abc.abstractmethod
    def forall(self, bound: Sequence[z3.ExprRef], body: z3.BoolRef) -> z3.BoolRef: ...

    @abc.abstractmethod
    def exists(self, bound: Sequence[z3.ExprRef], body: z3.BoolRef) -> z3.BoolRef: ...

    @abc.abstractmethod
    def count(self, member: z3.ExprRef, holds: z3.BoolRef, around: Sequence[z3.ExprRef]) -> z3.ArithRef:
        """How many `member` there are for which `holds`; `around`: the bound names that this may depend on."""


def _occurs(name: z3.ExprRef, term: z3.ExprRef) -> bool:
    """Whether a name occurs in a term: then to replace the name changes the term."""
    return not z3.substitute(term, (name, z3.Const("another name", name.sort()))).eq(term)


class Arbitrary(World):
    """Constant sets of any finite size."""

    def __init__(self, names: Names) -> None:
        super().__init__(names)
        self._sorts |= {name: z3.DeclareSort(name) for name in (*names.sets, TEXT)}
        self._counts: dict[str, counting.Count] = {}
        """The counting functions made so far, by what they count."""

    def text(self, literal: str) -> z3.ExprRef:
        return z3.Const(f"text {literal}", self._sorts[TEXT])

    def forall(self, bound: Sequence[z3.ExprRef], body: z3.BoolRef) -> z3.BoolRef:
        return z3.ForAll(list(bound), body)

    def exists(self, bound: Sequence[z3.ExprRef], body: z3.BoolRef) -> z3.BoolRef:
        return z3.Exists(list(bound), body)

    def count(self, member: z3.ExprRef, holds: z3.BoolRef, around: Sequence[z3.ExprRef]) -> z3.ArithRef:
        arguments = [name for name in around if _occurs(name, holds)]
        key = counting.key(member, holds, arguments)
        if key not in self._counts:
            self._counts[key] = counting.Count(len(self._counts), member, holds, tuple(arguments))
        return self._counts[key].number(arguments)

    def axioms(self) -> list[z3.BoolRef]:
        """What holds in this world: literals differ, and the rules of cardinalities for the sets counted so far."""
        literals = [self.text(x) for x in self.names.texts]
        apart = [z3.Distinct(*literals)] if len(literals) > 1 else []
        return [*apart, *counting.rules(list(self._counts.values()))]


@functools.lru_cache(maxsize=256)
def _listed(name: str, labels: tuple[str, ...]) -> tuple[z3.SortRef, tuple[z3.ExprRef, ...]]:
    """An enumerated sort; one object per name and labels, since the solver keeps sorts by name."""
    sort, elements = z3.EnumSort(
        f"{name}/{len(labels)}/{'/'.join(labels)}", [f"{name}/{len(labels)}:{label}" for label in labels]
    )
    return sort, tuple(elements)


def short(name: str) -> str:
    """What a member of a constant set is called: `Blocks` has `block1`, `block2`, …"""
    return (name[:-3] if name.endswith("Ids") else name.rstrip("s")).lower()


class Finite(World):
    """Constant sets of at most n members."""

    def __init__(self, names: Names, size: int) -> None:
        super().__init__(names)
        self.size = size
        self._elements = {z3.BoolSort(): [z3.BoolVal(False), z3.BoolVal(True)]}
        self.labels = {"False": "FALSE", "True": "TRUE"}
        """How TLC writes each element, by the solver's name for it."""
        for name in names.sets:
            self._list(name, [f"{short(name)}{i + 1}" for i in range(size)])
        self._list(TEXT, [*(f'"{text}"' for text in names.texts), "another string"])

    def _list(self, name: str, labels: Sequence[str]) -> None:
        sort, elements = _listed(name, tuple(labels))
        self._sorts[name], self._elements[sort] = sort, list(elements)
        self.labels.update(zip(map(str, elements), labels, strict=True))

    def text(self, literal: str) -> z3.ExprRef:
        return self.all(self._sorts[TEXT])[self.names.texts.index(literal)]

    def all(self, sort: z3.SortRef) -> Sequence[z3.ExprRef]:
        """Every element of a sort.

        Raises:
            Mismatch: there is no end of them.
        """
        if sort not in self._elements:
            raise Mismatch(f"a name bound to a {sort}: a finite instance cannot list them")
        return self._elements[sort]

    def _written(
        self, bound: Sequence[z3.ExprRef], body: z3.BoolRef, join: Callable[[list[z3.BoolRef]], z3.BoolRef]
    ) -> z3.BoolRef:
        choices = itertools.product(*(self.all(x.sort()) for x in bound))
        return join([z3.simplify(z3.substitute(body, *zip(bound, choice, strict=True))) for choice in choices])

    def forall(self, bound: Sequence[z3.ExprRef], body: z3.BoolRef) -> z3.BoolRef:
        return self._written(bound, body, z3.And)

    def exists(self, bound: Sequence[z3.ExprRef], body: z3.BoolRef) -> z3.BoolRef:
        return self._written(bound, body, z3.Or)

    def count(self, member: z3.ExprRef, holds: z3.BoolRef, around: Sequence[z3.ExprRef]) -> z3.ArithRef:  # noqa: ARG002
        there = [z3.substitute(holds, (member, element)) for element in self.all(member.sort())]
        return z3.Sum([z3.If(x, z3.IntVal(1), z3.IntVal(0)) for x in there])
