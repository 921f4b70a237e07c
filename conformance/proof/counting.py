"""Cardinalities of sets of unknown size: a number per set, and rules that are theorems about finite sets.

A set is counted as a function of the names bound around it, beside its membership predicate. The rules speak of one set; of
two (equal, or they differ somewhere; if there only, by one); and of three (one falls into two others). Witnesses ("somewhere")
are Skolem functions. `tests/formal/proof/test_counting.py` checks every rule against all sets over three elements.
"""

import itertools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import z3

from conformance.proof.values import unknown


def key(member: z3.ExprRef, holds: z3.BoolRef, arguments: Sequence[z3.ExprRef]) -> str:
    """The same for two sets that differ in the names of their arguments only."""
    places = [(name, z3.Const(f"argument {i}", name.sort())) for i, name in enumerate((member, *arguments))]
    sorts = [str(name.sort()) for name in (member, *arguments)]
    return f"{sorts} {z3.substitute(holds, *places).sexpr()}"


@dataclass(frozen=True, slots=True)
class Count:
    """A counted set: of the `member` for which `holds`, as a function of `arguments`."""

    id: int
    member: z3.ExprRef
    holds: z3.BoolRef
    arguments: tuple[z3.ExprRef, ...]

    def number(self, arguments: Sequence[z3.ExprRef]) -> z3.ArithRef:
        return unknown(f"count {self.id}", arguments, z3.IntSort())

    def has(self, arguments: Sequence[z3.ExprRef], member: z3.ExprRef) -> z3.BoolRef:
        return unknown(f"counted {self.id}", [*arguments, member], z3.BoolSort())

    def witness(self, name: str, arguments: Sequence[z3.ExprRef]) -> z3.ExprRef:
        return unknown(f"{name} {self.id}", arguments, self.member.sort())


def _closed(bound: Sequence[z3.ExprRef], body: z3.BoolRef, *patterns: Sequence[z3.ExprRef]) -> z3.BoolRef:
    """A rule for all values of the names bound; tried where the terms of a pattern occur."""
    if not bound:
        return body
    return z3.ForAll(list(bound), body, patterns=[z3.MultiPattern(*pattern) for pattern in patterns])


def _applications(formula: z3.BoolRef, name: z3.ExprRef) -> list[z3.ExprRef]:
    """What is applied directly to a name in a formula, outside of its quantifiers."""
    found: dict[int, z3.ExprRef] = {}
    stack = [formula]
    while stack:
        term = stack.pop()
        if z3.is_quantifier(term):
            continue
        stack += term.children()
        if term.decl().kind() == z3.Z3_OP_UNINTERPRETED and any(child.eq(name) for child in term.children()):
            found[term.get_id()] = term
    return list(found.values())


def of_one(a: Count) -> Iterable[z3.BoolRef]:
    """A set has its members; it has one or is empty; it has two, or its number is at most 1."""
    at, x = a.arguments, a.member
    number, has, some, also = a.number(at), a.has(at, x), a.witness("some", at), a.witness("another", at)
    yield z3.ForAll([*at, x], has == a.holds, patterns=[has])
    asked = [[term, *([number] if at else [])] for term in _applications(a.holds, x)]
    yield _closed([*at, x], z3.Implies(a.holds, has), *asked, [has])
    yield z3.ForAll([*at, x], z3.Implies(has, number >= 1), patterns=[has])
    two = z3.And(also != some, a.has(at, also))
    yield _closed(at, z3.And(number >= 0, z3.Or(number == 0, a.has(at, some)), z3.Or(number <= 1, two)), [number])


def of_two(a: Count, b: Count) -> Iterable[z3.BoolRef]:
    """Two sets: as many, or they differ at a point; one more, if they differ there only; a subset has no more.

    The names bound around b are bound around a, too.
    """
    at, x = a.arguments, a.member
    there = b.arguments
    m, n = a.number(at), b.number(there)
    one, two, out, back = (a.witness(f"{name} {b.id}", at) for name in ("differ", "also", "only", "lacks"))
    more = z3.And(one != two, a.has(at, two) != b.has(there, two))
    rules = z3.And(
        z3.Or(m == n, a.has(at, one) != b.has(there, one)),
        z3.Implies(z3.And(a.has(at, one), z3.Not(b.has(there, one))), z3.Or(m == n + 1, more)),
        z3.Implies(z3.And(b.has(there, one), z3.Not(a.has(at, one))), z3.Or(n == m + 1, more)),
        z3.Or(m <= n, z3.And(a.has(at, out), z3.Not(b.has(there, out)))),
        z3.Or(n <= m, z3.And(b.has(there, back), z3.Not(a.has(at, back)))),
    )
    yield _closed(at, rules, [m, n] if there else [m])
    differs = z3.And(a.has(at, one) != b.has(there, one), z3.Or(x == one, more))
    seen = [n] if there else []
    body = z3.Implies(a.has(at, x) != b.has(there, x), differs)
    yield _closed([*at, x], body, [a.has(at, x), *seen], [b.has(there, x), m] if at else [b.has(there, x)])


def of_three(whole: Count, a: Count, b: Count) -> Iterable[z3.BoolRef]:
    """A set that falls into two others has as many members as they have together.

    One of the three has all names around it that the others have.
    """
    at = max((whole, a, b), key=lambda count: len(count.arguments)).arguments
    split = unknown(f"split {whole.id} {a.id} {b.id}", at, whole.member.sort())
    w, p, q = (count.has(count.arguments, split) for count in (whole, a, b))
    apart = z3.Or(w != z3.Or(p, q), z3.And(p, q))
    numbers = [count.number(count.arguments) for count in (whole, a, b)]
    rule = z3.Or(numbers[0] == numbers[1] + numbers[2], apart)
    yield _closed(at, rule, [n for n, count in zip(numbers, (whole, a, b), strict=True) if count.arguments])


def _covers(a: Count, b: Count) -> bool:
    """Whether a counts the same kind of members as b, with at least the same names around it."""
    names = {name.get_id() for name in a.arguments}
    return a.member.sort() == b.member.sort() and all(name.get_id() in names for name in b.arguments)


def rules(counts: Sequence[Count]) -> list[z3.BoolRef]:
    """All rules for these counts."""
    found = [rule for count in counts for rule in of_one(count)]
    for a, b in itertools.combinations(counts, 2):
        if _covers(a, b) or _covers(b, a):
            found += of_two(a, b) if _covers(a, b) else of_two(b, a)
    for whole, a, b in itertools.permutations(counts, 3):
        widest = max((whole, a, b), key=lambda count: len(count.arguments))
        if a.id < b.id and all(_covers(widest, count) for count in (whole, a, b)):
            found += of_three(whole, a, b)
    return found
