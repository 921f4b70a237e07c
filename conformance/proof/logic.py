"""Truth values: connectives, quantifiers, IF, equality, primes."""

from dataclasses import replace

import z3

from conformance.proof.syntax import Apply
from conformance.proof.translate import Scope, Translator, rule
from conformance.proof.values import Value


@rule("TRUE", "FALSE")
def _literal(t: Translator, e: Apply, s: Scope) -> Value:
    return z3.BoolVal(e.name == "TRUE")


@rule("$ConjList", "\\land")
def _and(t: Translator, e: Apply, s: Scope) -> Value:
    parts: list[z3.BoolRef] = []
    for arg in e.args:
        with t.given(*parts):
            parts.append(t.formula(arg, s))
    return z3.And(parts)


@rule("$DisjList", "\\lor")
def _or(t: Translator, e: Apply, s: Scope) -> Value:
    parts: list[z3.BoolRef] = []
    for arg in e.args:
        with t.given(*(z3.Not(part) for part in parts)):
            parts.append(t.formula(arg, s))
    return z3.Or(parts)


@rule("\\lnot")
def _not(t: Translator, e: Apply, s: Scope) -> Value:
    return z3.Not(t.formula(e.args[0], s))


@rule("=>")
def _implies(t: Translator, e: Apply, s: Scope) -> Value:
    left = t.formula(e.args[0], s)
    with t.given(left):
        return z3.Implies(left, t.formula(e.args[1], s))


@rule("\\equiv")
def _equivalent(t: Translator, e: Apply, s: Scope) -> Value:
    return t.formula(e.args[0], s) == t.formula(e.args[1], s)


@rule("=", "/=")
def _equal(t: Translator, e: Apply, s: Scope) -> Value:
    same = t.equal(t.value(e.args[0], s), t.value(e.args[1], s))
    return same if e.name == "=" else z3.Not(same)


@rule("'")
def _prime(t: Translator, e: Apply, s: Scope) -> Value:
    return t.value(e.args[0], replace(s, primed=True))


@rule("UNCHANGED")
def _unchanged(t: Translator, e: Apply, s: Scope) -> Value:
    return t.equal(t.value(e.args[0], replace(s, primed=True)), t.value(e.args[0], s))


@rule("$IfThenElse")
def _if(t: Translator, e: Apply, s: Scope) -> Value:
    condition = t.formula(e.args[0], s)
    yes = t.under(condition, t.value, e.args[1], s)
    no = t.under(z3.Not(condition), t.value, e.args[2], s)
    return t.choice(condition, yes, no)


@rule("$BoundedForall", "$BoundedExists")
def _quantifier(t: Translator, e: Apply, s: Scope) -> Value:
    """One bound name after the other."""
    if not e.binders:
        return t.formula(e.args[0], s)
    first, rest = e.binders[0], replace(e, binders=e.binders[1:])
    domain, universal = t.set(first.domain, s), e.name == "$BoundedForall"
    return t.quantified(domain, lambda x: _quantifier(t, rest, s.naming(first.key, x)), universal=universal)
