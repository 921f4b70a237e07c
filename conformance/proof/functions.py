"""Functions and tuples: application, construction, EXCEPT."""

from collections.abc import Sequence

import z3

from conformance.proof.syntax import Apply, Expr, Refused, Written
from conformance.proof.translate import Scope, Translator, rule
from conformance.proof.values import Function, Value, type_of


@rule("$Tuple")
def _tuple(t: Translator, e: Apply, s: Scope) -> Value:
    return tuple(t.value(arg, s) for arg in e.args)


@rule("$FcnApply")
def _apply(t: Translator, e: Apply, s: Scope) -> Value:
    function = t.value(e.args[0], s)
    if isinstance(function, tuple):
        return _part(function, e)
    if not isinstance(function, Function):
        raise Refused(e.place, f"{type_of(function)} applied like a function")
    argument = t.value(e.args[1], s)
    t.need(e.place, "a function applied outside of its domain", t.has(argument, function.domain))
    return function.at(argument)


def _part(of: tuple[Value, ...], e: Apply) -> Value:
    match e.args[1]:
        case Written(_, int(index)) if 1 <= index <= len(of):
            return of[index - 1]
    raise Refused(e.place, f"a part of a tuple of {len(of)} by anything but a numeral from 1 to {len(of)}")


@rule("$FcnConstructor")
def _construct(t: Translator, e: Apply, s: Scope) -> Function:
    """[x \\in S |-> e]"""
    if len(e.binders) != 1:
        raise Refused(e.place, "not understood: several bound names here; write one name for a tuple")
    (binder,) = e.binders
    domain = t.set(binder.domain, s)
    return Function(domain, lambda x: t.under(t.has(x, domain), t.value, e.args[0], s.naming(binder.key, x)))


@rule("$Except")
def _except(t: Translator, e: Apply, s: Scope) -> Value:
    function = t.value(e.args[0], s)
    for change in e.args[1:]:
        if not isinstance(change, Apply) or len(change.args) != 2 or not isinstance(change.args[0], Apply):
            raise Refused(e.place, "not understood: a change in EXCEPT")
        path = [(arg, t.value(arg, s)) for arg in change.args[0].args]
        function = _changed(t, function, path, change.args[1], s, change)
    return function


def _changed(t: Translator, old: Value, path: Sequence[tuple[Expr, Value]], new: Expr, s: Scope, e: Apply) -> Value:
    """`old` with the value at the end of a path of keys replaced."""
    if not path:
        return t.value(new, s)
    if not isinstance(old, Function):
        raise Refused(e.place, f"EXCEPT on {type_of(old)}")
    (key_expr, key), rest = path[0], path[1:]
    there = t.has(key, old.domain)
    t.need(key_expr.place, "EXCEPT on a key that is not there", there)
    with t.given(there):
        inner = _changed(t, old.at(key), rest, new, s, e)

    def at(x: Value) -> Value:
        here = t.equal(x, key)
        return t.choice(here, inner, t.under(z3.Not(here), old.at, x))

    return Function(old.domain, at)
