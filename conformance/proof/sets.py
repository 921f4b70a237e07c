"""Sets: membership, and the operators that make them, each as what membership of it means."""

import z3

from conformance.proof import values
from conformance.proof.syntax import Apply, Refused
from conformance.proof.translate import Scope, Translator, rule
from conformance.proof.values import ANYTHING, Function, FunctionOf, Mismatch, Set, SetOf, Type, Value, joined, type_of


@rule("\\in", "\\notin")
def _in(t: Translator, e: Apply, s: Scope) -> Value:
    found = t.has(t.value(e.args[0], s), t.set(e.args[1], s))
    return found if e.name == "\\in" else z3.Not(found)


@rule("\\subseteq")
def _subset(t: Translator, e: Apply, s: Scope) -> Value:
    return _within(t, t.set(e.args[0], s), t.set(e.args[1], s))


def _within(t: Translator, inner: Set, outer: Set) -> z3.BoolRef:
    """Whether all members of one set are in another. Nothing is evaluated of the outer one for what is not in the inner."""
    return t.quantified(inner, lambda x: t.has(x, outer), universal=True)


@rule("SUBSET")
def _powerset(t: Translator, e: Apply, s: Scope) -> Value:
    of = t.set(e.args[0], s)

    def has(x: Value) -> z3.BoolRef:
        if not isinstance(x, Set):
            raise Mismatch(f"{type_of(x)} in a set of sets")
        return _within(t, x, of)

    return Set(SetOf(of.member), has)


@rule("\\union")
def _union(t: Translator, e: Apply, s: Scope) -> Value:
    a, b = (t.set(arg, s) for arg in e.args)
    return Set(joined(a.member, b.member), lambda x: z3.Or(t.has(x, a), t.has(x, b)))


@rule("\\intersect", "\\")
def _intersection_or_difference(t: Translator, e: Apply, s: Scope) -> Value:
    a, b = (t.set(arg, s) for arg in e.args)

    def has(x: Value) -> z3.BoolRef:
        first = t.has(x, a)
        second = t.under(first, t.has, x, b)
        return z3.And(first, second if e.name == "\\intersect" else z3.Not(second))

    return Set(joined(a.member, b.member), has)


@rule("$SetEnumerate")
def _enumeration(t: Translator, e: Apply, s: Scope) -> Value:
    members = [t.value(arg, s) for arg in e.args]
    type_: Type = ANYTHING
    for member in members:
        type_ = joined(type_, type_of(member))
    return Set(type_, lambda x: z3.Or([t.equal(x, member) for member in members]))


@rule("$SubsetOf")
def _filter(t: Translator, e: Apply, s: Scope) -> Value:
    """{x \\in S : P}"""
    (binder,) = e.binders
    domain = t.set(binder.domain, s)

    def has(x: Value) -> z3.BoolRef:
        inside = t.has(x, domain)
        with t.given(inside):
            return z3.And(inside, t.formula(e.args[0], s.naming(binder.key, x)))

    return Set(domain.member, has)


@rule("$SetOfAll")
def _image(t: Translator, e: Apply, s: Scope) -> Value:
    """{e : x \\in S}"""
    if len(e.binders) != 1:
        raise Refused(e.place, "not understood: {e : …} with several names")
    (binder,) = e.binders
    domain = t.set(binder.domain, s)

    def image(x: Value) -> Value:
        return t.value(e.args[0], s.naming(binder.key, x))

    needs, t.needs = t.needs, None  # only the type of this value is used, so it has no needs
    with t.binding(domain.member) as (anything, _):
        member = type_of(image(anything))
    t.needs = needs
    return Set(member, lambda y: t.quantified(domain, lambda x: t.equal(y, image(x)), universal=False))


@rule("$CartesianProd")
def _product(t: Translator, e: Apply, s: Scope) -> Value:
    factors = [t.set(arg, s) for arg in e.args]

    def has(x: Value) -> z3.BoolRef:
        if not isinstance(x, tuple) or len(x) != len(factors):
            raise Mismatch(f"{type_of(x)} in a product of {len(factors)} sets")
        return z3.And([t.has(item, factor) for item, factor in zip(x, factors, strict=True)])

    return Set(tuple(f.member for f in factors), has)


@rule("$SetOfFcns")
def _functions(t: Translator, e: Apply, s: Scope) -> Value:
    """[S -> T]"""
    domain, results = (t.set(arg, s) for arg in e.args)

    def has(f: Value) -> z3.BoolRef:
        if not isinstance(f, Function):
            raise Mismatch(f"{type_of(f)} in a set of functions")
        same = t.equal(f.domain, domain)
        return z3.And(same, t.quantified(domain, lambda x: t.has(f.at(x), results), universal=True))

    return Set(FunctionOf(domain.member, results.member), has)


@rule("Nat")
def _naturals(t: Translator, e: Apply, s: Scope) -> Value:
    return Set(values.INTEGER, lambda x: values.flat(x, values.INTEGER)[0] >= 0)


def _finite(t: Translator, e: Apply, s: Scope) -> Set:
    """The argument of an operator that is understood for finite sets only."""
    of = t.set(e.args[0], s)
    if of.member not in (ANYTHING, *t.world.names.finite):
        wanted = "its members must be of one constant set S, with ASSUME IsFiniteSet(S)"
        raise Refused(e.place, f"{e.name} of a set of {of.member}: {wanted}")
    return of


@rule("Cardinality")
def _cardinality(t: Translator, e: Apply, s: Scope) -> Value:
    counted = _finite(t, e, s)
    if counted.member == ANYTHING:
        return z3.IntVal(0)
    with t.binding(counted.member) as (member, _):
        holds = counted.has(member)
    return t.world.count(member, holds, t.bound)


@rule("IsFiniteSet")
def _is_finite(t: Translator, e: Apply, s: Scope) -> Value:
    _finite(t, e, s)
    return z3.BoolVal(True)
