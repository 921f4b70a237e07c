"""What a module's formulas can name, and the types of its variables: read from its assumptions and its invariant."""

from collections.abc import Iterator

from conformance.proof.syntax import Apply, Expr, Module, Place, Refused, Written, conjuncts, inside
from conformance.proof.translate import Scope, Translator
from conformance.proof.values import SetOf, Type
from conformance.proof.world import Arbitrary, Names


def names(module: Module) -> Names:
    """The constant sets, the string literals, and the sets that are assumed to be finite."""
    everything = (part for definition in module.definitions.values() for part in inside(module, definition.body))
    texts = {e.value for e in everything if isinstance(e, Written) and isinstance(e.value, str)}
    finite = set()
    for assumed in (part for top in module.assumptions for part in conjuncts(top)):
        match assumed:
            case Apply(name="IsFiniteSet", args=(Apply(kind="constant", name=name),)):
                finite.add(name)
    return Names(tuple(module.constants), tuple(sorted(texts)), frozenset(finite))


def _declared(module: Module, expr: Expr) -> Iterator[tuple[str, Apply]]:
    """`x \\in S` and `x \\subseteq S` among the conjuncts, with definitions opened. An S that names a variable gives no type."""
    for part in conjuncts(expr):
        match part:
            case Apply(kind="defined", args=()):
                yield from _declared(module, module.definitions[part.key].body)
            case Apply(name="\\in" | "\\subseteq", args=(Apply(kind="variable", name=name), of)):
                if not any(isinstance(e, Apply) and e.kind == "variable" for e in inside(module, of)):
                    yield name, part


def types(module: Module, invariant: str) -> dict[str, Type]:
    """The types of the variables, from the invariant's conjuncts `x \\in S`, `x \\subseteq S`.

    Raises:
        Refused: a variable has none.
    """
    translator = Translator(module, Arbitrary(names(module)), {})
    found: dict[str, Type] = {}
    for name, conjunct in _declared(module, module.body(invariant)):
        if name not in found:
            of = translator.set(conjunct.args[1], Scope({}))
            found[name] = of.member if conjunct.name == "\\in" else SetOf(of.member)
    for name in module.variables:
        if name not in found:
            raise Refused(
                Place(module.name, 1, 1),
                f"no conjunct of {invariant} says what {name} is: it wants {name} \\in … or \\subseteq …",
            )
    return {name: found[name] for name in module.variables}
