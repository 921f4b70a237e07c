"""From TLA+ expressions to formulas, and to what must hold for them to mean anything.

Nothing is assumed about f[x] for an x outside f's domain, or about EXCEPT on a key that is not there: each is a *need*,
to be proved from what stands to the left of it (as TLC would evaluate it).
The operators themselves are in `logic`, `sets`, `functions` and `arithmetic`.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace

import z3

from conformance.proof import values
from conformance.proof.syntax import Apply, Expr, Module, Place, Refused, Unread, Written
from conformance.proof.values import ANYTHING, Function, FunctionOf, Mismatch, Set, SetOf, Type, Value, joined, type_of
from conformance.proof.world import World


@dataclass(frozen=True, slots=True)
class Scope:
    """What names mean where an expression stands."""

    names: "Mapping[str, Value | Later]"
    primed: bool = False

    def naming(self, key: str, value: "Value | Later") -> "Scope":
        """This scope with one more name."""
        return replace(self, names={**self.names, key: value})


@dataclass(frozen=True, slots=True)
class Later:
    """An argument as it was written: TLA+ replaces parameters by expressions, which may then come under a prime."""

    expr: Expr
    scope: Scope


@dataclass(frozen=True, slots=True)
class Need:
    """What must hold for an expression to mean anything."""

    place: Place
    what: str
    formula: z3.BoolRef


Rule = Callable[["Translator", Apply, Scope], Value]
RULES: dict[str, Rule] = {}
"""The built-in operators that are understood, by SANY's names."""


def rule(*names: str) -> Callable[[Rule], Rule]:
    """Registers what translates the operators of these names."""

    def register(function: Rule) -> Rule:
        RULES.update(dict.fromkeys(names, function))
        return function

    return register


class Translator:
    """Translates the expressions of one module in one world. `types` are those of the module's variables, if known."""

    def __init__(self, module: Module, world: World, types: Mapping[str, Type]) -> None:
        self.module = module
        self.world = world
        self.variables = {
            (name, primed): self._variable(type_, "next " * primed + name)
            for name, type_ in types.items()
            for primed in (False, True)
        }
        self.needs: list[Need] | None = None
        self.bound: list[z3.ExprRef] = []
        """The names bound around what is translated now."""
        self._path: list[z3.BoolRef] = []
        """What may be taken for granted there."""

    # ---- what names stand for

    def _variable(self, type_: Type, name: str, arguments: tuple[z3.ExprRef, ...] = ()) -> Value:
        """The value of a state variable: unknown functions, one argument per level."""

        def members(of: Type, symbol: str) -> Set:
            return Set(of, lambda x: values.unknown(symbol, arguments + values.flat(x, of), z3.BoolSort()))

        match type_:
            case SetOf(member):
                return members(member, name)
            case FunctionOf(argument, result):
                domain = members(argument, name + ".domain" * (len(arguments) + 1))
                return Function(domain, lambda x: self._variable(result, name, arguments + values.flat(x, argument)))
            case str():
                return values.unknown(name, arguments, self.world.sort(type_))
        raise Refused(
            Place(self.module.name, 1, 1), f"variable {name} is a {type_}: only elements, sets and functions can be"
        )

    def new(self, type_: Type, hint: str) -> Value:
        """An unknown value of a type, as a constant: what an action chooses."""
        if isinstance(type_, tuple):
            return tuple(self.new(item, hint) for item in type_)
        return self._variable(type_, self.world.fresh(hint))

    def constant(self, name: str) -> Set:
        """A constant set of the module."""
        return Set(name, lambda x: values.unknown(f"in {name}", values.flat(x, name), z3.BoolSort()))

    # ---- where the translation is

    @contextlib.contextmanager
    def binding(self, type_: Type) -> Iterator[tuple[Value, list[z3.ExprRef]]]:
        """A name of a flat type, bound around what is translated inside, and its terms.

        Names go by depth, so that equal formulas are equal terms.
        """
        depth = len(self.bound)
        terms = [z3.Const(f"{atom}.{i}", self.world.sort(atom)) for i, atom in enumerate(values.atoms(type_), depth)]
        self.bound += terms
        try:
            yield values.unflat(type_, terms), terms
        finally:
            del self.bound[depth:]

    @contextlib.contextmanager
    def given(self, *conditions: z3.BoolRef) -> Iterator[None]:
        """What is translated inside is only evaluated if these hold."""
        self._path += conditions
        try:
            yield
        finally:
            del self._path[len(self._path) - len(conditions) :]

    def under(self, condition: z3.BoolRef, function: Callable[..., Value], *arguments: object) -> Value:
        """What a function gives that is only evaluated if the condition holds."""
        with self.given(condition):
            return function(*arguments)

    def need(self, place: Place, what: str, condition: z3.BoolRef) -> None:
        """Notes what must hold here."""
        if self.needs is None or z3.is_true(z3.simplify(condition)):
            return
        formula = z3.Implies(z3.And(self._path), condition) if self._path else condition
        self.needs.append(Need(place, what, self.world.forall(self.bound, formula) if self.bound else formula))

    # ---- expressions

    def value(self, expr: Expr, scope: Scope) -> Value:
        """The value of an expression.

        Raises:
            Refused: it has something that is not understood; with its place.
        """
        try:
            return self._value(expr, scope)
        except Mismatch as wrong:
            raise Refused(expr.place, str(wrong)) from wrong

    def _value(self, expr: Expr, scope: Scope) -> Value:
        match expr:
            case Apply():
                return self._applied(expr, scope)
            case Written(_, literal):
                return z3.IntVal(literal) if isinstance(literal, int) else self.world.text(literal)
            case Unread(place, what):
                raise Refused(place, f"not understood: {what}")

    def _applied(self, expr: Apply, scope: Scope) -> Value:
        match expr.kind:
            case "variable":
                return self.variables[expr.name, scope.primed]
            case "constant":
                return self.constant(expr.name)
            case "parameter":
                return self._parameter(expr, scope)
            case "defined":
                return self._defined(expr, scope)
        if expr.name not in RULES:
            raise Refused(expr.place, f"not understood: operator {expr.name}")
        return RULES[expr.name](self, expr, scope)

    def _parameter(self, expr: Apply, scope: Scope) -> Value:
        if expr.args:
            raise Refused(expr.place, f"not understood: {expr.name}, an operator given as an argument")
        found = scope.names[expr.key]
        if isinstance(found, Later):
            return self.value(found.expr, replace(found.scope, primed=found.scope.primed or scope.primed))
        return found

    def _defined(self, expr: Apply, scope: Scope) -> Value:
        definition = self.module.definitions[expr.key]
        arguments = {p: Later(a, scope) for p, a in zip(definition.parameters, expr.args, strict=True)}
        return self.value(definition.body, replace(scope, names={**scope.names, **arguments}))

    def formula(self, expr: Expr, scope: Scope, wanted: str = values.BOOLEAN) -> z3.ExprRef:
        """The term of an expression that is a truth value, or else of the type that is wanted."""
        value = self.value(expr, scope)
        if type_of(value) != wanted:
            raise Refused(expr.place, f"{type_of(value)} where {wanted} is wanted")
        return value

    def set(self, expr: Expr, scope: Scope) -> Set:
        """The value of an expression that is a set."""
        value = self.value(expr, scope)
        if not isinstance(value, Set):
            raise Refused(expr.place, f"{type_of(value)} where a set is wanted")
        return value

    def has(self, member: Value, of: Set) -> z3.BoolRef:
        """Whether a set has a member. {} has none of any type."""
        return z3.BoolVal(False) if of.member == ANYTHING else of.has(member)

    def everywhere(self, type_: Type, holds: Callable[[Value], z3.BoolRef]) -> z3.BoolRef:
        """Whether something holds of every value of a flat type."""
        if type_ == ANYTHING:
            return z3.BoolVal(True)
        with self.binding(type_) as (value, terms):
            return self.world.forall(terms, holds(value))

    def quantified(self, domain: Set, holds: Callable[[Value], z3.BoolRef], *, universal: bool) -> z3.BoolRef:
        """Whether something holds of every member of a set, or of some member. It is evaluated for members only."""
        if domain.member == ANYTHING:
            return z3.BoolVal(universal)
        with self.binding(domain.member) as (x, terms):
            guard = domain.has(x)
            body = self.under(guard, holds, x)
        if universal:
            return self.world.forall(terms, z3.Implies(guard, body))
        return self.world.exists(terms, z3.And(guard, body))

    def equal(self, a: Value, b: Value) -> z3.BoolRef:
        """Whether two values are equal: sets by their members, functions by their domains and what they give there.

        Raises:
            Mismatch: they are of different kinds, so that it cannot be said.
        """
        match a, b:
            case tuple(), tuple() if len(a) == len(b):
                return z3.And(*map(self.equal, a, b))
            case Set(), Set():
                return self.everywhere(joined(a.member, b.member), lambda x: self.has(x, a) == self.has(x, b))
            case Function(), Function():
                type_ = joined(a.domain.member, b.domain.member)
                return z3.And(self.equal(a.domain, b.domain), self.everywhere(type_, lambda x: self._agree(a, b, x)))
        joined(type_of(a), type_of(b))
        return a == b

    def _agree(self, a: Function, b: Function, x: Value) -> z3.BoolRef:
        inside = self.has(x, a.domain)
        with self.given(inside, self.has(x, b.domain)):
            return z3.Implies(inside, self.equal(a.at(x), b.at(x)))

    def choice(self, condition: z3.BoolRef, a: Value, b: Value) -> Value:
        """IF: one of two values. What is inside of sets and functions is evaluated later, then under the condition, too.

        Raises:
            Mismatch: they are of different kinds.
        """

        def either(yes: Callable[[Value], Value], no: Callable[[Value], Value]) -> Callable[[Value], z3.ExprRef]:
            return lambda x: self.choice(condition, self.under(condition, yes, x), self.under(z3.Not(condition), no, x))

        def of_sets(a: Set, b: Set) -> Set:
            return Set(joined(a.member, b.member), either(lambda x: self.has(x, a), lambda x: self.has(x, b)))

        match a, b:
            case tuple(), tuple() if len(a) == len(b):
                return tuple(self.choice(condition, x, y) for x, y in zip(a, b, strict=True))
            case Set(), Set():
                return of_sets(a, b)
            case Function(), Function():
                return Function(of_sets(a.domain, b.domain), either(a.at, b.at))
        joined(type_of(a), type_of(b))
        return z3.If(condition, a, b)
