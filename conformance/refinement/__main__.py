"""`./dev conformance`: the suite on kvledger with its model's predicates, and the commands that tie kvledger to the model."""

import sys
from pathlib import Path
from typing import Any

from conformance.refinement import bugs, commands, targets, tour
from conformance.tla import java
from kvledger_conformance import __main__ as suite


def add_commands(known: Any) -> None:
    """The commands about the model, beside the suite's own."""
    tours = suite.add_command(
        known, "tours", commands.tours, "drive kvledger along every edge of every slice of the model"
    )
    tours.add_argument("--profile", default="dev", choices=suite.PROFILES, help="nightly: the larger slices, too")
    tours.add_argument("--lock", action="store_true", help="keep the graphs' figures in graph.lock")
    suite.add_outputs(tours)
    machine = suite.add_command(
        known, "machine", commands.traces, "drive the whole connector along traces of the model that Hypothesis chooses"
    )
    machine.add_argument("--profile", default="dev", choices=suite.PROFILES, help="how many traces are tried")
    machine.add_argument("--lock", action="store_true", help="let TLC make stale counterexamples anew")
    machine.add_argument(
        "--slice",
        action="append",
        choices=(*tour.SLICES, *tour.NIGHTLY, tour.WHOLE),
        help="only this slice; default: all but MC, the whole main case",
    )
    machine.add_argument(
        "--bug", choices=bugs.BUGS, help="instead: take the fix for this issue of vLLM out, and show how it fails"
    )
    suite.add_outputs(machine)
    twins = suite.add_command(known, "twins", commands.twins, "put each historic bug into kvledger, and find it")
    twins.add_argument("--json", type=Path, help="write the result there")
    summary = suite.add_command(known, "summary", commands.summary, "one table of all results")
    summary.add_argument("files", nargs="+", type=Path, metavar="FILE", help="results that --json wrote")
    summary.add_argument("--markdown", type=Path, help="write the page there")


def main(argv: list[str]) -> int:
    """Run a command of this package, or one of the suite with kvledger's predicates added; exit codes are the suite's."""
    try:
        with targets.with_predicates():
            return suite.main(argv, suite.parser("./dev conformance", add_commands))
    except java.Missing as error:
        print(f"error: {error}", file=sys.stderr)
        return suite.EXIT_USAGE


if __name__ == "__main__":
    suite.console("conformance.refinement", main)
