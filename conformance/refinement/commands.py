"""The commands about the model: `tours`, `machine`, `twins` and `summary`. Each answers with its exit status."""

import argparse
import json

from conformance.refinement import bugs, counterexamples, machine, pages, tour
from conformance.refinement.twins import table
from conformance.tla import graph
from kvledger_conformance.__main__ import status
from kvledger_conformance.suite import loading


def _say(line: str) -> None:
    print(line, flush=True)


def tours(arguments: argparse.Namespace) -> int:
    """Every edge of every slice (profile nightly: the larger ones, too); `--lock` keeps the graphs' figures first."""
    names = (*tour.SLICES, *tour.NIGHTLY) if arguments.profile == "nightly" or arguments.lock else tour.SLICES
    made = tour.graphs(names)
    if arguments.lock:
        tour.write_lock(made)
    wrong = [*(f"slice {g.name}: {w}" for g in made for w in graph.lint(g)), *graph.check_lock(made, tour.LOCK)]
    rows = []
    for one in made:
        row = tour.tour(one).row()
        rows.append(row)
        _say(
            f"slice {row['name']:11} {row['states']:>7} states {row['edges']:>7} edges {row['edges_covered']:>7} covered "
            f"{row['steps']:>8} steps {row['refusals']:>8} refusals  {row['failure'] or 'no divergence'}"
        )
    for line in wrong:
        print(line)
    if arguments.json:
        arguments.json.write_text(json.dumps({"slices": rows, "lint": wrong}, indent=1) + "\n")
    if arguments.markdown:
        arguments.markdown.write_text(pages.tours(rows))
    complete = all(r["edges"] == r["edges_covered"] and r["refusals"] and not r["failure"] for r in rows)
    return status(complete and not wrong)


def traces(arguments: argparse.Namespace) -> int:
    """Traces that Hypothesis chooses in every slice, and the counterexamples of the wrong models; `--lock` renews these first."""
    if arguments.bug:
        return _bug(arguments)
    if arguments.lock:
        counterexamples.lock(_say)
    stale = counterexamples.stale()
    for line in stale:
        _say(f"stale: {line} (machine --lock makes it anew)")
    slices = []
    for name in arguments.slice or (*tour.SLICES, *tour.NIGHTLY):
        slices.append(row := machine.run(graph.export(name), arguments.profile))
        _say(f"slice {row['name']:11} {row['steps']:>7} actions  {row['failure'] or 'no divergence'}")
    examples = []
    of_mutants = {} if arguments.slice else counterexamples.load()
    for name, example in of_mutants.items():
        good, twin = machine.both(example)
        examples.append({"mutant": name, "good": good, "twin": twin, "ok": bool(good) and not twin})
        _say(f"mutant {name:32} {good or 'NOT REFUSED'}{twin and f'; ITS TWIN REFUSES IT, TOO: {twin}'}")
    result = {"traces_chosen": slices, "counterexamples": examples, "stale": stale}
    if arguments.json:
        arguments.json.write_text(json.dumps(result, indent=1) + "\n")
    if arguments.markdown:
        arguments.markdown.write_text(pages.summary([result]))
    return status(not stale and not any(r["failure"] for r in slices) and all(r["ok"] for r in examples))


def _bug(arguments: argparse.Namespace) -> int:
    """Succeeds if the connector passes with the fix, and fails without it."""
    with_fix, without_fix = bugs.failures(arguments.bug, arguments.profile)
    _say(f"With the fix for vLLM #{arguments.bug}:\n{with_fix or '  ' + bugs.BUGS[arguments.bug].no_harm}")
    _say(f"Without it (the steps are the right model's):\n{without_fix or '  NOT FOUND'}")
    if arguments.json:
        result = {"bug": arguments.bug, "with_fix": with_fix, "without_fix": without_fix}
        arguments.json.write_text(json.dumps(result, indent=1) + "\n")
    return status(not with_fix and bool(without_fix))


def twins(arguments: argparse.Namespace) -> int:
    """Every historic bug, put into kvledger: is it found?"""
    loading.target_for("kvledger", None)
    rows = table.run_all(_say)
    if arguments.json:
        arguments.json.write_text(json.dumps({"twins": rows}, indent=1) + "\n")
    return status(all(r["killed"] for r in rows))


def summary(arguments: argparse.Namespace) -> int:
    """Figures of everything whose JSON result is given."""
    page = pages.summary([json.loads(f.read_text()) for f in arguments.files])
    if arguments.markdown:
        arguments.markdown.write_text(page)
    print(page, end="")
    return status(True)
