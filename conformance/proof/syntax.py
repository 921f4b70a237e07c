"""A parsed TLA+ module: expressions with their places, and the refusal of what is not understood."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Literal


@dataclass(frozen=True, slots=True)
class Place:
    """Where an expression begins."""

    module: str
    line: int
    column: int

    def __str__(self) -> str:
        return f"{self.module}.tla line {self.line}, column {self.column}"


class Refused(Exception):
    """The module has something that is not understood, or understood and not allowed: nothing is guessed."""

    def __init__(self, place: Place, what: str) -> None:
        super().__init__(place, what)
        self.place = place
        self.what = what

    def __str__(self) -> str:
        return f"{self.place}: {self.what}"


@dataclass(frozen=True, slots=True)
class Written:
    """A numeral or a string literal."""

    place: Place
    value: int | str


@dataclass(frozen=True, slots=True)
class Unread:
    """Something that is refused if it is ever evaluated; a module that is extended may have it and not use it."""

    place: Place
    what: str


@dataclass(frozen=True, slots=True)
class Binder:
    """`x \\in S`: one bound name, its key and its domain."""

    key: str
    name: str
    domain: "Expr"


Kind = Literal["variable", "constant", "parameter", "defined", "builtin"]


@dataclass(frozen=True, slots=True)
class Apply:
    """A name or operator with its arguments; `key` tells apart what has the same name."""

    place: Place
    kind: Kind
    name: str
    key: str
    args: tuple["Expr", ...] = ()
    binders: tuple[Binder, ...] = ()


Expr = Written | Unread | Apply


@dataclass(frozen=True, slots=True)
class Definition:
    """An operator of the module: `name(parameters) == body`. The standard modules' operators are built in."""

    parameters: tuple[str, ...]
    body: Expr


@dataclass(slots=True)
class Module:
    """What a module declares, defines and assumes. Definitions are found by key; `named` has those of the top level."""

    name: str
    constants: list[str] = field(default_factory=list)
    variables: list[str] = field(default_factory=list)
    definitions: dict[str, Definition] = field(default_factory=dict)
    named: dict[str, str] = field(default_factory=dict)
    assumptions: list[Expr] = field(default_factory=list)

    def body(self, name: str) -> Expr:
        """The body of the operator `name`, which takes no arguments.

        Raises:
            Refused: the module has no such operator.
        """
        key = self.named.get(name)
        if key is None or self.definitions[key].parameters:
            raise Refused(Place(self.name, 1, 1), f"the module defines no {name} without arguments")
        return self.definitions[key].body


def conjuncts(expr: Expr) -> list[Expr]:
    """The conjuncts of a conjunction; names of definitions are not opened."""
    if isinstance(expr, Apply) and expr.name in {"$ConjList", "\\land"}:
        return [part for arg in expr.args for part in conjuncts(arg)]
    return [expr]


def inside(module: Module, expr: Expr) -> Iterator[Expr]:
    """An expression and all its parts, with the bodies of the definitions that it names."""
    yield expr
    if isinstance(expr, Apply):
        for part in parts(module, expr):
            yield from inside(module, part)


def parts(module: Module, expr: Apply) -> list[Expr]:
    """The arguments and domains of an application, and the body if it names a definition."""
    body = [module.definitions[expr.key].body] if expr.kind == "defined" else []
    return [*expr.args, *(binder.domain for binder in expr.binders), *body]
