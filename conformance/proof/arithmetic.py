"""Numbers: sums, differences, comparisons."""

from operator import add, ge, gt, le, lt, sub

from conformance.proof.syntax import Apply
from conformance.proof.translate import Scope, Translator, rule
from conformance.proof.values import INTEGER, Value

OPERATORS = {"+": add, "-": sub, "<": lt, ">": gt, "\\leq": le, "\\geq": ge}


@rule(*OPERATORS)
def _arithmetic(t: Translator, e: Apply, s: Scope) -> Value:
    return OPERATORS[e.name](*(t.formula(arg, s, INTEGER) for arg in e.args))
