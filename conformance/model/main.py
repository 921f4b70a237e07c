"""Command line of the model checker's runner."""

import argparse
import concurrent.futures
import json
import resource
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from conformance.model import lint, manifest, readme, story, timeline, vacuity
from conformance.model.manifest import Check
from conformance.tla import java, tlc, value

JOBS = 2
TIMEOUT_S, DEEP_TIMEOUT_S = 420.0, 5400.0
SHORT_STATES = 30_000
CORE = (
    "Pins",
    "BeforeFix52360",
    "BeforeFix51637",
    "MC",
    "MCLive",
    "MCHazards",
    "MCStaged",
    "MCDefaultPath",
    "MCDefaultRanks",
    "MCDefaultReuse",
    "Bug52360",
    "Bug51637",
    "Canary",
)
"""CI runs these models every time, with their mutants and reachability checks."""
EXPECTED = {
    "pass": ({"pass"}, "no error"),
    "violated": ({"invariant", "property"}, "{} to fail"),
    "assumption": ({"assumption"}, "a false assumption"),
    "either": ({"pass", "invariant"}, "an answer"),
}
"""By what a check expects: the results of TLC that are right, and what they are called."""
EXAMPLE = """examples:
  ./dev spec                      all but the long models
  ./dev spec Pins                 the protocol on one page
  ./dev spec BeforeFix51637       a bug, with its counterexample as a story
  ./dev spec MC                   the main case of the detailed model, and its companion
  ./dev spec --deep --json out.json
  ./dev spec Bug52360 --timeline bug.json && kvledger trace show bug.json      a bug as a picture
  ./dev spec --cfg MCHazards      print the configuration, to run TLC by hand
"""
Figures = dict[str, dict[str, int]]
"""By the name under which they are kept."""
Done = list[tuple[Check, tlc.Run, str]]
"""Each check with its run, and what is wrong with that."""


def read(argv: Sequence[str] | None) -> tuple[argparse.Namespace, list[Check]]:
    """The options, and the checks that are to be run. Ends with status 2 on what it does not know."""
    p = argparse.ArgumentParser(
        prog="./dev spec", description="Check the TLA+ model with TLC.", epilog=EXAMPLE,
        formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False,
    )  # fmt: skip
    p.add_argument(
        "names", nargs="*", metavar="MODEL", help="models, reach checks or mutants; default: all but the long ones"
    )
    p.add_argument("--deep", action="store_true", help="also the long models")
    p.add_argument("--ci", action="store_true", help="as CI: the core models, with their mutants")
    p.add_argument("--json", type=Path, metavar="FILE", help="write the results there")
    p.add_argument(
        "--timeline",
        type=Path,
        metavar="FILE",
        help="write the counterexample of one model there, for `kvledger trace show`",
    )
    p.add_argument("--list", action="store_true", help="list what can be checked, run nothing")
    p.add_argument("--cfg", metavar="NAME", help="print one configuration, run nothing")
    p.add_argument("--record", action="store_true", help="take the figures of this run as the expected ones")
    p.add_argument("--jobs", type=int, default=JOBS, metavar="N", help=f"JVMs at a time (default {JOBS})")
    options = p.parse_args(argv)
    if options.timeline and len(options.names) != 1:
        p.error("--timeline is of one model, reach check or mutant: name it")
    if options.names and (options.cfg or options.list):
        p.error("--list and --cfg run nothing: no further name goes with them")
    checks = manifest.load()
    names = [options.cfg] if options.cfg else options.names
    unknown = set(names) - {c.name for c in checks}
    if unknown:
        p.error(f"no model, reach check or mutant is named {', '.join(sorted(unknown))}. See: ./dev spec --list")
    if options.names and not options.timeline:
        names = [*names, *(c.companion for c in checks if c.name in names)]
    if options.ci and not names:
        return options, [c for c in checks if is_core(c)]
    return options, [c for c in checks if (c.name in names if names else options.deep or not c.deep)]


def is_core(check: Check) -> bool:
    """Whether CI runs a check every time."""
    return not check.deep and (check.name in CORE or (check.kind != "model" and check.base in CORE))


def figures(check: Check, run: tlc.Run) -> dict[str, int]:
    """The figures of a run that are kept: none if they may differ from run to run."""
    if check.traces:
        return {}
    if check.expected == "pass":
        return {"distinct": run.distinct, "depth": run.depth}
    return {"trace": len(run.trace)} if check.expected == "violated" and check.shortest else {}


def verdict(check: Check, run: tlc.Run, expected: dict[str, int]) -> str:
    """Empty if the run is as it must be, else what is not. `expected`: the recorded figures."""
    results, what = EXPECTED[check.expected]
    if run.result not in results:
        return f"expected {what.format(check.property)}, found {run.result} {run.property}".strip()
    if check.expected == "violated" and run.property not in ("", check.property):
        return f"expected {check.property} to fail, but {run.property} did"
    if run.result == "pass" and run.generated < check.traces * tlc.TRACE_STEPS // 2:
        return f"the simulation made only {run.generated} states: its behaviours end early"
    if run.vacuous:
        return f"{'; '.join(run.vacuous)}. Remedy: change the model's bounds, or its `ruled_out` and `properties`"
    found = figures(check, run)
    if expected and found != expected:
        return f"figures differ: expected {expected}, found {found}. If that is meant: ./dev spec --record {check.name}"
    return "no recorded figures. Remedy: ./dev spec --record " + check.name if found and not expected else ""


def one(check: Check, expected: dict[str, int]) -> tlc.Run:
    """Run one check. `expected`: its recorded figures."""
    # A state of MCRank costs much, because its mapping to the proof is computed anew wherever it is used.
    cheap_states = check.kind in ("model", "refinement") and check.module != "MCRank"
    short = check.expected != "pass" or (cheap_states and expected.get("distinct", SHORT_STATES) < SHORT_STATES)
    timeout_s = DEEP_TIMEOUT_S if check.deep else TIMEOUT_S
    if vacuity.applies_to(check):
        return vacuity.run(check, manifest.load(), timeout_s=timeout_s, short=short)
    return tlc.check(check.module, check.cfg_text(), timeout_s=timeout_s, traces=check.traces, short=short)


def side_by_side(todo: Iterable[Check], kept: Figures, jobs: int) -> Iterator[tuple[Check, tlc.Run]]:
    """Each check with its run, as they are done. `kept`: the recorded figures."""
    with concurrent.futures.ThreadPoolExecutor(jobs) as pool:
        futures = {pool.submit(one, check, kept.get(check.counted(), {})): check for check in todo}
        for future in concurrent.futures.as_completed(futures):
            yield futures[future], future.result()


def show(check: Check, run: tlc.Run, wrong: str, *, told: bool) -> None:
    """One line of the table, and below it what is wrong; with `told`, the story of a counterexample that is meant, too."""
    expected = f"violates {check.property}" if check.expected == "violated" else check.expected
    result = f"violates {run.property or check.property}" if run.result in tlc.VERDICTS else run.result
    print(
        f"{'WRONG' if wrong else 'ok':5} {check.name:30} {check.bounds:50} {expected:31} "
        f"{result if wrong else 'as expected':12} {run.distinct or run.generated:>8} "
        f"{run.depth or len(run.trace):>5} {run.seconds:7.1f}s",
        flush=True,
    )
    if wrong:
        print(f"      {wrong}")
    elif check.expected == "either":
        print(f"      this TLC {'is without' if run.result == 'pass' else 'has'} the {check.mechanism}")
    if run.result in tlc.VERDICTS and (wrong or told):
        print(story.tell(run.trace, run.property or check.property))
        if not wrong and check.mechanism:
            print(f"        In short: {check.mechanism}.")
    elif wrong and run.result not in {"pass", "timeout", *tlc.VERDICTS}:
        print("\n".join(run.output.splitlines()[-15:]))


def draw(check: Check, run: tlc.Run, file: Path) -> None:
    """Write a counterexample as a timeline, if there is one, and it is of blocks."""
    names = check.config().replaced
    steps = [(names.get(action, action), value.state(text)) for action, text in run.trace if text]
    if not steps or "status" not in steps[0][1]:
        print(f"{check.name} has no counterexample with blocks: {file} is not written")
        return
    write(file, timeline.draw(steps, run.property or check.property, check.name, check.mechanism))


def as_json(done: Done) -> dict[str, object]:
    """The results for `--json`."""
    return {
        "models": [
            {
                "name": c.name, "kind": c.kind, "expected": c.expected,
                "result": "violated" if r.result in tlc.VERDICTS else r.result, "ok": not w,
                "property": c.property, "distinct_states": r.distinct, "depth": r.depth or len(r.trace),
                "seconds": round(r.seconds, 1), "remark": w,
            }
            for c, r, w in done if c.kind != "mutant"
        ],
        "mutants": [
            {
                "id": c.name, "source": c.source, "mechanism": c.mechanism, "expected_property": c.property,
                "killed_by": (r.property or c.property) if r.result in tlc.VERDICTS else None,
                "trace_length": len(r.trace), "ok": not w, "seconds": round(r.seconds, 1),
            }
            for c, r, w in done if c.kind == "mutant"
        ],
    }  # fmt: skip


def write(file: Path | None, values: dict[str, object]) -> None:
    """Write a result as JSON, if there is a file for it."""
    if file:
        file.write_text(json.dumps(values, indent=1) + "\n", encoding="utf-8")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the checks; 0 if everything is as expected, 1 if not, 2 if it could not run."""
    try:
        return run_command(*read(argv))
    except java.Missing as error:
        print(f"error: {error}", file=sys.stderr)
        return 2


def run_command(options: argparse.Namespace, checks: list[Check]) -> int:
    if options.list:
        for c in manifest.load():
            what = f"{c.property or 'pass':24} {c.mechanism or c.bounds}"
            print(f"{c.name:30} {c.kind:8} {'deep ' if c.deep else '     '}{what}")
        return 0
    if options.cfg:
        print(checks[0].cfg_text(), end="")
        return 0
    jar = java.describe(java.jar())
    print(f"java: {java.java()}\njar:  {java.jar()}\n      {jar}")
    return run_all(checks, options, jar)


def run_all(todo: list[Check], options: argparse.Namespace, jar: str) -> int:
    """Run `todo`, print the table and the complaints."""
    kept, started, done = manifest.counts(), time.monotonic(), Done()
    print(f"{'':5} {'model':30} {'bounds':50} {'expected':31} {'result':12} {'states':>8} {'depth':>5} {'time':>8}")
    longest_first = sorted(todo, key=lambda c: -kept.get(c.counted(), {}).get("distinct", 0))
    for check, run in side_by_side(longest_first, kept, options.jobs):
        if options.record and run.result in EXPECTED[check.expected][0]:
            kept[check.counted()] = figures(check, run)
            manifest.record({check.counted(): kept[check.counted()]})
        wrong = verdict(check, run, kept.get(check.counted(), {}))
        done.append((check, run, wrong))
        show(check, run, wrong, told=bool(options.names))
    if options.record:
        readme.write()
    if options.timeline:
        draw(done[0][0], done[0][1], options.timeline)
    complaints = lint.complaints(manifest.load())
    for line in complaints:
        print(f"WRONG {line}")
    seconds = time.monotonic() - started
    wrongs = sum(bool(w) for _, _, w in done) + len(complaints)
    ended = f"{wrongs} NOT as expected" if wrongs else "all as expected"
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(f"{len(done)} checks in {seconds:.0f} s, {used.ru_utime + used.ru_stime:.0f} s of CPU: {ended}")
    outcome = {"jar": jar, "seconds": round(seconds, 1), "ok": not wrongs, "complaints": complaints}
    write(options.json, outcome | as_json(done))
    return 1 if wrongs else 0
