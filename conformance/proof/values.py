"""What TLA+ expressions are while they are translated: terms, tuples, sets as predicates, functions as applications.

A set is known by what it has, a function by its domain and what it gives: neither is a term of the solver's.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import z3


@dataclass(frozen=True, slots=True)
class SetOf:
    """Sets of such members."""

    member: "Type"

    def __str__(self) -> str:
        return f"set of {self.member}"


@dataclass(frozen=True, slots=True)
class FunctionOf:
    """Functions."""

    argument: "Type"
    result: "Type"

    def __str__(self) -> str:
        return f"function from {self.argument} to {self.result}"


Type = str | tuple["Type", ...] | SetOf | FunctionOf
"""The type of a term is a name: of a constant set, or one of the following. A tuple has a tuple of types."""
BOOLEAN, INTEGER, TEXT = "BOOLEAN", "Int", "STRING"
ANYTHING = "any type"
"""The members of {}."""


@dataclass(frozen=True, slots=True)
class Set:
    """A set by its membership predicate."""

    member: Type
    has: "Callable[[Value], z3.BoolRef]"


@dataclass(frozen=True, slots=True)
class Function:
    """A function by its domain and what it gives there."""

    domain: Set
    at: "Callable[[Value], Value]"


type Value = z3.ExprRef | tuple["Value", ...] | Set | Function


class Mismatch(Exception):
    """Two values of which one cannot say whether they are equal, because they are of different kinds."""


def type_of(value: Value) -> Type:
    """The type of a value. What a function gives is not known before it is applied."""
    match value:
        case tuple():
            return tuple(map(type_of, value))
        case Set():
            return SetOf(value.member)
        case Function():
            return FunctionOf(value.domain.member, ANYTHING)
    return BOOLEAN if z3.is_bool(value) else str(value.sort().name()).partition("/")[0]  # see `world._listed`


def joined(a: Type, b: Type) -> Type:
    """The type of what may be either.

    Raises:
        Mismatch: there is none.
    """
    if a == b or b == ANYTHING:
        return a
    if a == ANYTHING:
        return b
    raise Mismatch(f"{a} beside {b}")


def atoms(type_: Type) -> list[str]:
    """The types of the terms of a flat type: an element, or a tuple of elements.

    Raises:
        Mismatch: the type is not flat.
    """
    parts = type_ if isinstance(type_, tuple) else (type_,)
    if not all(isinstance(part, str) for part in parts):
        raise Mismatch(f"not understood: {type_} where only an element or a tuple of elements can be")
    return list(map(str, parts))


def flat(value: Value, type_: Type) -> tuple[z3.ExprRef, ...]:
    """The terms of a value of a flat type.

    Raises:
        Mismatch: the value is not of that type, or the type is not flat.
    """
    atoms(joined(type_of(value), type_))
    return value if isinstance(value, tuple) else (value,)


def unflat(type_: Type, terms: Sequence[z3.ExprRef]) -> Value:
    """The value of a flat type that has these terms."""
    return tuple(terms) if isinstance(type_, tuple) else terms[0]


def unknown(name: str, arguments: Sequence[z3.ExprRef], sort: z3.SortRef) -> z3.ExprRef:
    """The solver's uninterpreted function of this name, applied to the arguments."""
    return z3.Function(name, *(x.sort() for x in arguments), sort)(*arguments)
