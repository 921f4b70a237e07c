"""The two solvers, each asked whether hypotheses imply a goal. The limits are in steps: the same on every machine."""

from collections.abc import Iterator, Sequence

import cvc5
import z3

Z3_STEPS = 20_000_000
"""The most that z3 does for one query and seed, in its own units (`rlimit`): some seconds."""
CVC5_STEPS_TOGETHER, CVC5_STEPS = 20_000, 1_000_000
"""The same for cvc5 (`rlimit-per`): for one of many queries with the same hypotheses, and for one alone."""
CVC5_MS = 300_000
"""Some of cvc5's steps take minutes: none of its answers comes later than this.

This is wall time, so it leaves room for a busy machine. The hardest obligation takes about 3 s on an idle one.
"""
SEEDS = (0, 1)


def query(axioms: Sequence[z3.BoolRef], hypotheses: Sequence[z3.BoolRef], goal: z3.BoolRef, seed: int = 0) -> z3.Solver:
    """The hypotheses and the negation of the goal: unsatisfiable if the goal follows."""
    solver = z3.SimpleSolver()
    solver.set("rlimit", Z3_STEPS)
    solver.set("smt.mbqi", False)
    solver.set("auto_config", False)
    solver.set("smt.random_seed", seed)
    solver.add(*axioms, *hypotheses, z3.Not(goal))
    return solver


def pieces(goal: z3.BoolRef, given: tuple[z3.BoolRef, ...] = ()) -> Iterator[tuple[tuple[z3.BoolRef, ...], z3.BoolRef]]:
    """What has to follow for the goal to follow, each with what is given besides: each is easier to prove alone."""
    if z3.is_and(goal):
        for part in goal.children():
            yield from pieces(part, given)
    elif z3.is_implies(goal):
        yield from pieces(goal.arg(1), (*given, goal.arg(0)))
    elif z3.is_or(goal) and goal.children():
        *others, last = goal.children()
        yield from pieces(last, (*given, *map(z3.Not, others)))
    elif z3.is_quantifier(goal) and goal.is_forall():
        anything = [z3.FreshConst(goal.var_sort(i), "any") for i in range(goal.num_vars())]
        yield from pieces(z3.substitute_vars(goal.body(), *reversed(anything)), given)
    else:
        yield given, goal


def _by_z3(axioms: Sequence[z3.BoolRef], hypotheses: Sequence[z3.BoolRef], goal: z3.BoolRef) -> bool:
    """Each conjunct as a whole, which is quicker, or else in pieces."""

    def follows(formula: z3.BoolRef, given: Sequence[z3.BoolRef] = ()) -> bool:
        return any(query(axioms, [*hypotheses, *given], formula, seed).check() == z3.unsat for seed in SEEDS)

    if z3.is_and(goal):
        return all(_by_z3(axioms, hypotheses, part) for part in goal.children())
    return follows(goal) or all(follows(piece, given) for given, piece in pieces(goal))


def _by_cvc5(axioms: Sequence[z3.BoolRef], hypotheses: Sequence[z3.BoolRef], goal: z3.BoolRef) -> bool:
    """In pieces. What is the same for all of them is read once, and most follow quickly; the others are asked one by one."""
    facts = [*axioms, *hypotheses]
    denied = [z3.And(*given, z3.Not(piece)) for given, piece in pieces(goal)]
    refuted = _refuted(facts, denied, CVC5_STEPS_TOGETHER)
    left = [formula for formula, done in zip(denied, refuted, strict=True) if not done]
    return all(_refuted(facts, [formula], CVC5_STEPS)[0] for formula in left)


def _refuted(facts: Sequence[z3.BoolRef], formulas: Sequence[z3.BoolRef], steps: int) -> list[bool]:
    """Of each formula whether cvc5 finds that it contradicts the facts. Everything goes as text."""
    asked = [z3.FreshConst(z3.BoolSort(), "asked") for _ in formulas]
    written = z3.SimpleSolver()
    written.add(*facts, *map(z3.Implies, asked, formulas))  # a bare conjunction would be written as several assertions
    declared, *asserted = written.to_smt2().rpartition("(check-sat)")[0].split("\n(assert")
    manager = cvc5.TermManager()
    solver = cvc5.Solver(manager)
    solver.setOption("rlimit-per", str(steps))
    solver.setOption("tlimit-per", str(CVC5_MS))
    solver.setOption("fresh-binders", "true")
    solver.setOption("full-saturate-quant", "true")  # what is bound is tried with all terms that occur
    solver.setOption("prenex-quant", "none")  # with merged quantifiers, counting references can take minutes
    several = len(formulas) > 1  # cvc5 is weaker, and its steps dearer, where it has to be able to go back
    solver.setOption("incremental", str(several).lower())
    first = len(asserted) - len(formulas)
    text = ["(set-logic ALL)", declared, *(f"(assert{fact}" for fact in asserted[:first])]
    question = "(assert{}\n(assert {})\n(check-sat)"
    if several:
        question = f"(push 1)\n{question}\n(pop 1)"
    text += [question.format(one, name.sexpr()) for one, name in zip(asserted[first:], asked, strict=True)]
    parser = cvc5.InputParser(solver)
    parser.setStringInput(cvc5.InputLanguage.SMT_LIB_2_6, "\n".join(text), "query")
    symbols = parser.getSymbolManager()
    answers = []
    while not (command := parser.nextCommand()).isNull():
        answers.append(str(command.invoke(solver, symbols)).strip())
    return [answer == "unsat" for answer in answers if answer]


SOLVERS = {"z3": _by_z3, "cvc5": _by_cvc5}


def proves(solver: str, axioms: Sequence[z3.BoolRef], hypotheses: Sequence[z3.BoolRef], goal: z3.BoolRef) -> bool:
    """Whether a solver finds that the goal follows."""
    return SOLVERS[solver](axioms, hypotheses, goal)
