"""`kvledger-conformance`: run the suite on a connector, replay a finding, compare results."""

import argparse
import dataclasses
import importlib.util
import itertools
import json
import logging
import os
import shlex
import sys
import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvledger_conformance import screen
from kvledger_conformance.connectors import SHIPPED
from kvledger_conformance.suite.result import Result
from kvledger_conformance.usage import UsageError

if TYPE_CHECKING:  # this module imports vLLM, which a wrong call or a help text does not need
    from kvledger_conformance.suite.scenarios import Scenario

EXIT_HOLDS, EXIT_BROKEN, EXIT_USAGE = 0, 1, 2
PROFILES = ("dev", "ci", "nightly")
RENAMED_TARGETS = {
    "kvledger-sync": "kvledger",
    "lmcache_connector:in_memory": "lmcache",
    "naive:NaiveConnector": "naive",
    "vllm_connectors:example": "example",
    "vllm_connectors:hf3fs": "hf3fs",
    "vllm_connectors:multi": "multi",
    "vllm_connectors:simple_cpu": "simple-cpu",
}
"""Today's name for each target that a stored finding of 0.9.0 or earlier may name."""

HELP = """\
examples:
  kvledger-conformance --target naive --machines none
  kvledger-conformance --target my_package.connector:MyConnector --extra '{"master_address": "{address}"}'
  kvledger-conformance --target simple-cpu --scenario preempt --junit result.xml
  kvledger-conformance --target vllm --vllm 0.28.0
  kvledger-conformance replay finding.json
  kvledger-conformance matrix one.json other.json
"""

Command = Callable[[argparse.Namespace], int]


def parser(
    prog: str = "kvledger-conformance", more: Callable[[Any], None] = lambda _commands: None
) -> argparse.ArgumentParser:
    """The command line. `more` adds commands to the suite's own."""
    out = argparse.ArgumentParser(
        prog=prog,
        description="Drive a vLLM KV connector through everything that vLLM and a store may do to it.",
        epilog=HELP,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    commands = out.add_subparsers(metavar="COMMAND")
    _add_run(add_command(commands, "run", _run, "scenarios and state machines on a connector (what runs by default)"))
    replay = add_command(commands, "replay", _replay, "run a finding's script again")
    replay.add_argument("files", nargs=1, type=Path, metavar="FILE", help="a script that --scripts wrote")
    replay.add_argument("--extra", default=None, help="JSON: kv_connector_extra_config in place of the script's")
    matrix = add_command(commands, "matrix", _matrix, "one table of several results")
    matrix.add_argument("files", nargs="+", type=Path, metavar="FILE", help="results that --json wrote")
    guarantees = add_command(
        commands, "guarantees", _guarantees, "which property holds with which connector and release"
    )
    guarantees.add_argument("files", nargs="+", type=Path, metavar="FILE", help="results that --json wrote")
    add_command(commands, "properties", _properties, "what is checked, a sentence each")
    add_command(commands, "scenarios", _scenarios, "the id, the property and the name of each scenario")
    more(commands)
    return out


def add_command(commands: Any, name: str, function: Command, about: str) -> argparse.ArgumentParser:
    """A sub-command. It refuses options that it does not know."""
    made: argparse.ArgumentParser = commands.add_parser(name, help=about, description=about, allow_abbrev=False)
    made.set_defaults(function=function)
    return made


def _add_run(run: argparse.ArgumentParser) -> None:
    run.add_argument(
        "--target",
        default="kvledger",
        help="MODULE:NAME of your connector's class or target; or kvledger, vllm (its MooncakeStoreConnector), "
        f"offloading-connector, {', '.join(SHIPPED)}",
    )
    run.add_argument(
        "--extra",
        default=None,
        help="JSON: kv_connector_extra_config; {address} is the simulated master's address, {folder} an empty folder",
    )
    run.add_argument("--vllm", metavar="RELEASE", help="run under this release of vLLM, in an environment of its own")
    run.add_argument("--venvs", type=Path, help="where those environments are kept")
    run.add_argument(
        "--with", dest="requirements", action="append", default=[], metavar="REQUIREMENT",
        help="with --vllm: what pip shall install there besides, without its dependencies (your connector's own)",
    )  # fmt: skip
    run.add_argument(
        "--scenario", action="append", metavar="ID",
        help="only this scenario, or this group of them, such as preempt; repeat it or use commas for more",
    )  # fmt: skip
    run.add_argument(
        "--known", type=Path, metavar="FILE",
        help="known failures, which do not fail the run: a scenario's id or a property on each line",
    )  # fmt: skip
    run.add_argument("--profile", default="dev", choices=PROFILES, help="how long the machines search")
    run.add_argument("--seconds", type=float, help="how long the machines search, in place of the profile's runs")
    run.add_argument("--seed", type=int, help="of the machines' first runs; default: 0, and a random one when nightly")
    run.add_argument("--machines", help="comma-separated, or none; default: all, and none with --scenario")
    run.add_argument(
        "--damage", metavar="KINDS",
        help="what the store does to objects, comma-separated: swap, stale, foreign-end, foreign-start, flip; "
        "or all, or none; default: none for MODULE:CLASS, all for kvledger and vllm, the first three for kvledger-direct",
    )  # fmt: skip
    run.add_argument(
        "--reuse-ids", default="at once", choices=["at once", "later", "never"],
        help="when the id of a finished request may come back; vLLM's server makes unique ids by default",
    )  # fmt: skip
    run.add_argument(
        "--depth", type=int, choices=[1, 2], help="steps in flight (2: asynchronous scheduling); machines draw both"
    )
    run.add_argument(
        "--windows", action="store_true", help="machines draw only models with sliding windows or recurrent state"
    )
    run.add_argument("--no-shrink", action="store_true", help="do not shorten findings: faster, but longer stories")
    add_outputs(run)
    run.add_argument("--scripts", type=Path, help="write a replay script per finding into this folder")
    run.add_argument("--junit", type=Path, metavar="FILE", help="write the result there as JUnit XML")
    run.add_argument("--log", type=Path, metavar="FILE", help="for the connector's output; default: a temporary file")
    run.add_argument("-v", "--verbose", action="store_true", help="print a line for each scenario, and whole stories")


def add_outputs(command: argparse.ArgumentParser) -> None:
    """Where results are written."""
    command.add_argument("--json", type=Path, help="write the result there")
    command.add_argument("--markdown", type=Path, help="write the page there")


def status(holds: bool) -> int:
    """The exit status of a command that found whether something holds."""
    return EXIT_HOLDS if holds else EXIT_BROKEN


def main(argv: list[str], known: argparse.ArgumentParser | None = None) -> int:
    """Run a command, `run` if none is named; 0 nothing broken, 1 something broken, 2 wrong usage or an error of the suite."""
    bare = argv[:1] not in (["-h"], ["--help"]) and (not argv or argv[0].startswith("-"))
    arguments = (known or parser()).parse_args(["run", *argv] if bare else argv)
    try:
        _check_files(arguments)
        if getattr(arguments, "vllm", None):
            return _elsewhere(arguments, argv)
        function: Command = arguments.function
        return function(arguments)
    except UsageError as error:
        print(error, file=sys.stderr)
        return EXIT_USAGE


def _check_files(arguments: argparse.Namespace) -> None:
    """What is written at the end of a long run must be writable at its start."""
    for path in (getattr(arguments, option, None) for option in ("json", "markdown", "junit", "log")):
        if path is not None and (path.is_dir() or not path.resolve().parent.is_dir()):
            raise UsageError(f"{path} cannot be written", "its folder must exist, and it must not be a folder")
    for path in getattr(arguments, "files", ()):
        if not path.is_file():
            raise UsageError(f"there is no file {path}", "files are what --scripts and --json wrote")


def _elsewhere(arguments: argparse.Namespace, argv: list[str]) -> int:
    """The same call under another vLLM release."""
    from kvledger_conformance.suite import loading, overlay, venvs

    loading.check_release(arguments.vllm)
    own = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for option in ("--vllm", "--venvs", "--with"):
        own.add_argument(option)
    _, rest = own.parse_known_args(argv)
    root = (arguments.venvs or venvs.default_root()).resolve()
    requirements = tuple(arguments.requirements)
    if arguments.target.startswith("kvledger"):
        requirements += venvs.dependencies_of("kvledger")
    python = overlay.python_for(arguments.vllm, root, requirements)
    connector = [] if arguments.requirements else [arguments.target.partition(":")[0].partition(".")[0]]
    return venvs.run_in(python, rest, tuple(sorted({"kvledger", *connector} - {"vllm"})))


def _properties(_arguments: argparse.Namespace) -> int:
    from kvledger_conformance.properties import PROPERTIES, remedy

    for name, sentence in PROPERTIES.items():
        print(f"{name:28} {sentence}\n{'':28} Remedy: {remedy(name, {})}")
    return EXIT_HOLDS


def _scenarios(_arguments: argparse.Namespace) -> int:
    from kvledger_conformance.suite import loading

    loading.check_vllm()
    from kvledger_conformance.suite.scenarios import PAIR_SCENARIOS, SCENARIOS

    for scenarios, kind in ((SCENARIOS, ""), (PAIR_SCENARIOS, "a pair: ")):
        for one in sorted(scenarios, key=lambda one: one.id):
            print(f"{one.id:34} {one.breaks:26} {kind}{one.name}")
    return EXIT_HOLDS


def _run(arguments: argparse.Namespace) -> int:
    os.environ.setdefault("VLLM_LOGGING_LEVEL", "INFO")
    logging.getLogger("kvledger").setLevel(logging.NOTSET)  # the other commands have no log, and silence it
    verbose = arguments.verbose or bool(arguments.scenario)
    with screen.opened(arguments.log, verbose=verbose) as terminal:
        result, known = _checked(arguments, terminal)
        _write_files(result, arguments)
        from kvledger_conformance.suite import summary

        for line in summary.stories(result):
            terminal.detail(line)
        terminal.show("\n".join(summary.lines(result, known, with_stories=not verbose)))
    is_broken = not all(finding.known and finding.found_by != "control" for finding in result.findings)
    return EXIT_USAGE if not is_broken and (result.errors or result.control != "holds") else status(not is_broken)


def _checked(arguments: argparse.Namespace, terminal: screen.Screen) -> tuple[Result, frozenset[str]]:
    """The result of the run that the options ask for, and the known failures."""
    from kvledger_conformance.suite import loading

    target = loading.target_for(arguments.target, arguments.extra)
    from kvledger_conformance.engine.compat import VLLM_VERSION
    from kvledger_conformance.suite import damage, known, machines, runner

    failures = known.read(arguments.known) if arguments.known else frozenset()
    scenarios = _chosen_scenarios(arguments.scenario, pair=target.pair) if arguments.scenario else None
    wanted = "none" if scenarios and arguments.machines is None else arguments.machines
    chosen = _chosen("machine", wanted, tuple(machines.MACHINES))
    if arguments.damage is not None:
        target = dataclasses.replace(target, damages=_chosen("damage", arguments.damage, tuple(damage.DAMAGES)))
    for note in loading.notes_on(VLLM_VERSION):
        terminal.show(note)
    result = runner.run(
        target,
        arguments.profile,
        say=terminal.detail,
        chosen=chosen,
        reuse_ids=arguments.reuse_ids,
        seconds=arguments.seconds,
        seed=arguments.seed,
        depth=arguments.depth,
        windows=arguments.windows,
        shrink=not arguments.no_shrink,
        scenarios=scenarios,
        known=failures,
        progress=terminal.progress,
    )
    result.command = _command(arguments, result.vllm)
    return result, failures


def _chosen_scenarios(options: list[str], *, pair: bool) -> list["Scenario"]:
    from kvledger_conformance.suite import known
    from kvledger_conformance.suite.scenarios import PAIR_SCENARIOS, SCENARIOS

    scenarios = PAIR_SCENARIOS if pair else SCENARIOS

    def names_of(one: "Scenario") -> set[str]:
        return {one.id, one.id.partition("/")[0]}

    wanted = {name.strip() for option in options for name in option.split(",")}
    valid = {name for one in scenarios for name in names_of(one)}
    for name in sorted(wanted - valid):
        raise UsageError(
            f"--scenario {name!r} is no id of a scenario for this target, and no group", known.hint_for(name, valid)
        )
    return [one for one in scenarios if names_of(one) & wanted]


def _write_files(result: Result, arguments: argparse.Namespace) -> None:
    from kvledger_conformance.suite import junit, report

    if arguments.json:
        report.write_json(result, arguments.json)
    if arguments.markdown:
        arguments.markdown.write_text(report.markdown(result))
    if arguments.junit:
        junit.write(result, arguments.junit)
    if arguments.scripts:
        arguments.scripts.mkdir(parents=True, exist_ok=True)
        for number, finding in enumerate(result.findings, 1):
            facts = {"target": arguments.target, "extra": arguments.extra}
            facts |= {name: getattr(finding, name) for name in ("shape", "past", "script", "timeline")}
            path = arguments.scripts / f"{number:02}-{finding.property}.json"
            path.write_text(json.dumps(facts, indent=1) + "\n")


def _command(arguments: argparse.Namespace, release: str) -> str:
    """The call that repeats a run, without the options that only name files."""
    words = ["kvledger-conformance", "--target", arguments.target, "--vllm", release]
    defaults = parser().parse_args(["run"])
    for name in "extra profile seconds seed machines damage reuse_ids depth windows no_shrink".split():  # noqa: SIM905
        value = getattr(arguments, name)
        if value != getattr(defaults, name):
            words += ["--" + name.replace("_", "-"), *([] if value is True else [str(value)])]
    if arguments.scenario:
        words += ["--scenario", ",".join(arguments.scenario)]
    return shlex.join(words)


def _chosen(what: str, text: str | None, known: tuple[str, ...]) -> tuple[str, ...]:
    chosen = known if text is None or text == "all" else () if text == "none" else tuple(text.split(","))
    unknown = sorted(set(chosen) - set(known))
    if unknown:
        raise UsageError(f"there is no {what} {', '.join(unknown)}", f"{what}s: {', '.join(known)}; or none")
    return chosen


def _replay(arguments: argparse.Namespace) -> int:
    from kvledger_conformance.suite import loading

    stored = _read(arguments.files[0], ("target", "shape", "script"))
    name = stored["target"]
    if name in RENAMED_TARGETS and not importlib.util.find_spec(name.partition(":")[0]):  # else it is the user's module
        name = RENAMED_TARGETS[name]
    target = loading.target_for(name, arguments.extra or stored.get("extra"))
    from kvledger_conformance.engine import compat
    from kvledger_conformance.properties import Impossible, SuiteError, remedy
    from kvledger_conformance.suite import damage, driver, verdicts

    target = dataclasses.replace(target, damages=tuple(damage.DAMAGES))  # the script says which damage happens
    try:
        shape, past = compat.Shape(**stored["shape"]), frozenset(stored.get("past", ()))
        violation = driver.replay(target, shape, stored["script"], past=past)
    except Impossible as error:
        raise UsageError(
            f"this script does not exist on {target.version()}: {error}", "replay it where it was found"
        ) from error
    except SuiteError as error:
        raise UsageError(f"the suite failed: {error}", "this is no finding about the connector") from error
    print("the script breaks nothing" if violation is None else violation.story)
    if violation is not None and target.excuses(violation):
        print(f"This is {verdicts.vllms_fault(violation)}.")
    elif violation is not None:
        print(f"Remedy: {remedy(violation.name, stored['shape'])}")
    return status(violation is None)


def _read(path: Path, needed: tuple[str, ...]) -> dict[str, Any]:
    """A JSON object out of a file."""
    try:
        value = json.loads(path.read_text(encoding="utf-8-sig"))
    except ValueError as error:
        raise UsageError(f"{path} is not JSON: {error}", "it should be a file that this suite wrote") from error
    missing = [name for name in needed if not isinstance(value, dict) or name not in value]
    if missing:
        raise UsageError(f"{path} has no {', '.join(missing)}", "it should be a file that this suite wrote")
    return dict(value)


def _matrix(arguments: argparse.Namespace) -> int:
    results = [_read(file, ("target", "vllm", "violations", "scenarios")) for file in arguments.files]
    from kvledger_conformance.suite import report

    print(report.matrix(results), end="")
    return EXIT_HOLDS


def _guarantees(arguments: argparse.Namespace) -> int:
    from kvledger_conformance.suite import guarantees

    print(guarantees.page([_read(file, guarantees.NEEDED) for file in arguments.files]), end="")
    return EXIT_HOLDS


def _thread_died(arguments: threading.ExceptHookArgs) -> None:
    """A connector's thread may die of a scripted fault; that is told in a line, and judged by what follows from it."""
    if arguments.exc_type is SystemExit:
        return
    frames = traceback.extract_tb(arguments.exc_traceback)
    before_ours = itertools.takewhile(lambda frame: "kvledger_conformance" not in frame.filename, frames[1:])
    where = "".join(f" ({Path(f.filename).name}:{f.lineno})" for f in [*frames[:1], *before_ours][-1:])
    name = "" if arguments.thread is None else f" {arguments.thread.name}"
    print(f"note: thread{name} died: {arguments.exc_type.__name__}: {arguments.exc_value}{where}", flush=True)


def console(module: str = "kvledger_conformance", run: Callable[[list[str]], int] = main) -> None:
    """Entry point: like `main`, in a process whose hashes start from a fixed seed, and that always ends."""
    if os.environ.get("PYTHONHASHSEED", "random") == "random":
        # block hashes start from PYTHONHASHSEED before vLLM 0.32; a replay needs the same start
        os.environ["PYTHONHASHSEED"] = "0"
        optimised = ["-O"] if sys.flags.optimize else []
        os.execv(sys.executable, [sys.executable, *optimised, "-m", module, *sys.argv[1:]])
    if os.getcwd() not in sys.path and "" not in sys.path:
        # the one launcher that touches the import path: as with `python -m`; a script's own first entry is its folder
        sys.path.insert(0, os.getcwd())
    logging.getLogger("kvledger").setLevel(logging.CRITICAL)
    threading.excepthook = _thread_died
    try:
        status = run(sys.argv[1:])
    except Exception:  # noqa: BLE001 - also after this the process has to end
        traceback.print_exc()
        status = EXIT_USAGE  # not a finding
    sys.stdout.flush()
    os._exit(status)  # a connector whose thread never ends must not keep the result back


if __name__ == "__main__":
    console()
