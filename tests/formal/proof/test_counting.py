"""The rules of cardinalities are theorems: with the true numbers they can be met, whatever the sets over three elements are."""

import itertools

import pytest
import z3

from conformance.proof import counting

SORT, ELEMENTS = z3.EnumSort("counted element", ["first", "second", "third"])
SUBSETS = [s for n in range(4) for s in itertools.combinations(ELEMENTS, n)]


def met(*sets: tuple[z3.ExprRef, ...], numbers: tuple[int, ...] = ()) -> bool:
    """Whether all rules for these sets can be met with these numbers; default: the true ones."""
    member = z3.Const("member", SORT)
    counts = [counting.Count(i, member, z3.Or([member == e for e in s]), ()) for i, s in enumerate(sets)]
    solver = z3.Solver()
    solver.add(*counting.rules(counts))
    solver.add(*(count.number(()) == n for count, n in zip(counts, numbers or map(len, sets), strict=True)))
    return bool(solver.check() == z3.sat)


@pytest.mark.parametrize("a", SUBSETS, ids=len)
def test_rules_hold_of_any_two_sets_and_any_three(a):
    assert all(met(a, b) for b in SUBSETS)
    assert all(met(a, b, c) for b, c in itertools.combinations_with_replacement(SUBSETS, 2))


@pytest.mark.parametrize(
    ("sets", "numbers"),
    [
        pytest.param([()], (1,), id="the empty set has none"),
        pytest.param([ELEMENTS[:1]], (0,), id="a set with a member is not empty"),
        pytest.param([ELEMENTS[:1]], (2,), id="a set with one member has one"),
        pytest.param([()], (-1,), id="none is negative"),
        pytest.param([ELEMENTS[:2], ELEMENTS[:2]], (2, 3), id="equal sets have as many"),
        pytest.param([ELEMENTS[:2], ELEMENTS[:3]], (2, 2), id="one more member"),
        pytest.param([ELEMENTS[:2], ELEMENTS[:3]], (2, 5), id="one more member, not three"),
        pytest.param([ELEMENTS[:3], ELEMENTS[:2], ELEMENTS[2:]], (3, 3, 1), id="parts"),
    ],
)
def test_wrong_numbers_break_a_rule(sets, numbers):
    assert not met(*sets, numbers=numbers)


def test_sets_that_differ_in_bound_names_only_are_one_count():
    x, y, z = (z3.Const(name, SORT) for name in "xyz")
    related = z3.Function("related", SORT, SORT, z3.BoolSort())
    assert counting.key(x, related(x, y), [y]) == counting.key(z, related(z, y), [y])
    assert counting.key(x, related(x, y), [y]) != counting.key(x, related(y, x), [y])


def test_a_name_bound_inside_is_not_taken_for_the_member():
    x, q = z3.Const("x", SORT), z3.Const("q", SORT)
    related = z3.Function("related", SORT, SORT, z3.BoolSort())
    assert counting.key(x, z3.Exists([q], related(q, x)), []) != counting.key(x, z3.Exists([q], related(q, q)), [])
