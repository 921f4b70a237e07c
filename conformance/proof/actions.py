"""The actions of a next-state relation, and whether each says what every variable becomes."""

import functools
from collections.abc import Iterator
from dataclasses import dataclass

from conformance.proof.syntax import Apply, Binder, Expr, Module, Refused, inside, parts

AND = {"$ConjList", "\\land"}
PRIMES = {"'", "UNCHANGED"}
OR = {"$DisjList", "\\lor"}


@dataclass(frozen=True, slots=True)
class Action:
    """One disjunct of Next, with the names that are bound around it."""

    name: str
    binders: tuple[Binder, ...]
    body: Expr


def _name(expr: Expr) -> str:
    """The names of the operators that an action applies: `Refuse/Finish`."""
    match expr:
        case Apply(kind="defined", name=name):
            return name
        case Apply(name=name, args=args) if name in AND | OR:
            return "/".join(filter(None, map(_name, args)))
    return ""


def split(expr: Expr, binders: tuple[Binder, ...] = ()) -> Iterator[Action]:
    """The disjuncts of a next-state relation; the bounded existentials around them are kept."""
    match expr:
        case Apply(name=name, args=args) if name in OR:
            for arg in args:
                yield from split(arg, binders)
        case Apply(name="$BoundedExists", args=(body,)):
            yield from split(body, (*binders, *expr.binders))
        case _:
            yield Action(_name(expr) or f"line {expr.place.line}", binders, expr)


class _Given:
    """Which variables an action or an initial predicate has given a value to, read from left to right, on every branch.

    As for TLC, `x' = e` and `x' \\in S` give one if the right side names only variables that have theirs already.
    """

    def __init__(self, module: Module, primed: bool) -> None:
        self.module = module
        self.primed = primed

    def after(self, expr: Expr, known: frozenset[str]) -> frozenset[str]:
        """What is given after an expression, if `known` was before."""
        match expr:
            case Apply(kind="defined"):
                return self.after(self.module.definitions[expr.key].body, known)
            case Apply(name=name, args=args) if name in AND:
                return functools.reduce(lambda so_far, arg: self.after(arg, so_far), args, known)
            case Apply(name=name, args=args) if name in OR:
                return frozenset.intersection(*(self.after(arg, known) for arg in args))
            case Apply(name="$BoundedExists", args=(body,)):
                return self.after(body, known)
            case Apply(name="$IfThenElse", args=(_, yes, no)):
                return self.after(yes, known) & self.after(no, known)
            case Apply(name="=" | "\\in", args=(left, right)):
                return known | self._left(left) if self.named(right, not self.primed) <= known else known
            case Apply(name="UNCHANGED", args=(kept,)) if self.primed:
                return known | self._kept(kept)
        return known

    def _left(self, expr: Expr) -> set[str]:
        match expr:
            case Apply(name="'", args=(Apply(kind="variable", name=name),)) if self.primed:
                return {name}
            case Apply(kind="variable", name=name) if not self.primed:
                return {name}
        return set()

    def _kept(self, expr: Expr) -> set[str]:
        match expr:
            case Apply(kind="variable", name=name):
                return {name}
            case Apply(kind="defined", args=()):
                return self._kept(self.module.definitions[expr.key].body)
            case Apply(name="$Tuple", args=args):
                return set().union(*map(self._kept, args))
        return set()

    def named(self, expr: Expr, wanted: bool) -> set[str]:
        """The variables named in an expression that are to be given: all where `wanted`, those under a prime elsewhere."""
        if not isinstance(expr, Apply):
            return set()
        if expr.kind == "variable":
            return {expr.name} if wanted else set()
        wanted = wanted or expr.name in PRIMES
        if expr.kind == "defined" and not wanted:  # a prime in the definition may stand on a parameter
            body = inside(self.module, self.module.definitions[expr.key].body)
            wanted = any(isinstance(part, Apply) and part.name in PRIMES for part in body)
        return set().union(*(self.named(part, wanted) for part in parts(self.module, expr)))


def complete(module: Module, what: str, expr: Expr, primed: bool) -> None:
    """That every branch says what each variable is: `x = …`, `x \\in …` or UNCHANGED, with a prime in an action.

    In TLA+ a variable of which nothing is said may become anything, of any type; formulas with types would miss that.

    Raises:
        Refused: a variable is left out.
    """
    given = _Given(module, primed).after(expr, frozenset())
    for name in module.variables:
        if name not in given:
            shown = name + "'" * primed
            wants = f"{shown} = …, {shown} \\in … or UNCHANGED"
            raise Refused(
                expr.place,
                f"{what} leaves open what {shown} is: every branch wants {wants}, from what is given before it",
            )
