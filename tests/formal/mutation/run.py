"""Mutation testing of what decides in impl/kvledger with mutmut: every mutant is killed by a unit test or explained.

Usage: scripts/mutation.sh [--only GLOB…] [--again] [--json FILE] [--jobs N]

mutmut changes files, so it works on a copy (.cache/mutation/work). mutmut leaves decorated functions alone, so the copy
spells `@property` as a plain method and `name = property(method)`: nothing else differs from the code that is tested.
"""

import argparse
import ast
import contextlib
import fnmatch
import json
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import time
import tomllib
from pathlib import Path

from tests.formal.mutation.verdict import KILLED, Mutant, Verdict, judge, mutant_of, read_survivors

ROOT = Path(__file__).resolve().parents[3]
HERE = Path(__file__).resolve().parent
WORK = ROOT / ".cache" / "mutation" / "work"
PACKAGE = ROOT / "impl" / "kvledger"
ALIVE = WORK.parent / "alive.txt"
"""mutmut's names of the mutants that survived their last run."""
SURVIVORS = HERE / "survivors.toml"
GETTER = "_property_"
LOAD_STEPS = ("loads", "batch", "head_ranges", "shared", "batches", "codec", "into_blocks")
"""These modules are tested together, by whole loads, saves and copies between tiers."""
LOAD_TESTS = ("loads", "load_paths", "tier_loads", "batch", "encrypted_transfers", "mixtures", "upgrade")
SAVE_TESTS = ("staged_save", "put_order", "tier_copies", "packed_transfers")
FURTHER_TESTS = {
    "send_queue": ("staged_save", "put_order", "packed_transfers"),
    "staged": ("staged_save", "put_order", "staged_nan", "encrypted_transfers", "packed_transfers"),
    "other_writers": ("mixtures", "calls_of_a_miss"),
    "hits": ("mixtures",),
    "confirmed": ("no_local_cache",),
    **dict.fromkeys(LOAD_STEPS, LOAD_TESTS + SAVE_TESTS),
}
"""Test files beside a module's own file that state its rules."""


def plain_properties(source: str) -> str:
    """The same module with each property as a method that mutmut mutates."""
    lines = source.splitlines()
    tree = ast.parse(source)
    methods = [m for c in tree.body if isinstance(c, ast.ClassDef) for m in c.body if isinstance(m, ast.FunctionDef)]
    for method in sorted(methods, key=lambda m: -m.lineno):
        kind = " ".join(map(ast.unparse, method.decorator_list))
        if kind in ("property", "cached_property"):
            lines.insert(method.end_lineno or 0, f"\n    {method.name} = {kind}({GETTER}{method.name})")
            lines[method.lineno - 1] = lines[method.lineno - 1].replace(method.name, GETTER + method.name, 1)
            del lines[method.decorator_list[0].lineno - 1]
    return "\n".join(lines) + "\n"


def modules(only: list[str]) -> list[Path]:
    """The files of workspace.toml that the globs name, relative to the package."""
    with (HERE / "workspace.toml").open("rb") as file:
        patterns = tomllib.load(file)["tool"]["mutmut"]["only_mutate"]
    found = [path for pattern in patterns for path in sorted(PACKAGE.glob(pattern.removeprefix("src/kvledger/")))]
    stems = [one.partition(".")[0] for one in only]
    return [path.relative_to(PACKAGE) for path in found if path.name != "__init__.py" and is_chosen(path.stem, stems)]


def tests_of(module: Path) -> list[Path]:
    """Its unit tests: tests/unit mirrors the package, two folders deep. The protocol is tested as a whole."""
    folder = ROOT.joinpath("tests", "unit", *module.parent.parts[:2])
    names = ("*",) if module.parent.name == "protocol" else (module.stem, *FURTHER_TESTS.get(module.stem, ()))
    return sorted({file for name in names for file in folder.glob(f"test_{name}.py")})


def batches(mutated: list[Path]) -> list[list[Path]]:
    """Only modules with the same tests share a batch. Otherwise the tests of one module would also run for the others."""
    by_tests: dict[tuple[Path, ...], list[Path]] = {}
    for module in mutated:
        by_tests.setdefault(tuple(tests_of(module)), []).append(module)
    return list(by_tests.values())


def make_copy(mutated: list[Path]) -> None:
    """The package, and the unit tests of what is mutated, in a fresh folder."""
    shutil.rmtree(WORK, ignore_errors=True)
    for source in PACKAGE.rglob("*.py"):
        text = source.read_text(encoding="utf-8")
        target = WORK / "src" / source.relative_to(ROOT / "impl")
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(plain_properties(text) if source.relative_to(PACKAGE) in mutated else text, encoding="utf-8")
    tests = ROOT / "tests"
    unit = {file for module in mutated for file in tests_of(module)}
    shared = [file for file in tests.glob("unit/**/*.py") if not file.name.startswith("test_")]
    shared += [*tests.glob("support/*.*"), *tests.glob("integration/samples/*.json")]
    for file in [tests / "__init__.py", HERE / "verdict.py", *shared, *unit]:
        target = WORK / file.relative_to(ROOT)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, target)
    shutil.copy(HERE / "plugin.py", WORK / "tests" / "conftest.py")
    chosen = "only_mutate = " + json.dumps([f"src/kvledger/{module}" for module in mutated])
    settings = re.sub(r"only_mutate = \[[^]]*]", chosen, (HERE / "workspace.toml").read_text(encoding="utf-8"))
    (WORK / "pyproject.toml").write_text(settings, encoding="utf-8")


def function_of(name: str) -> str:
    """`ledger.Ledger.reset` for mutmut's `kvledger.protocol.ledger.xǁLedgerǁreset__mutmut_3`: modules' names are unique."""
    path, _, mangled = name.partition("__mutmut_")[0].rpartition(".")
    parts = mangled[2:] if mangled.startswith("x_") else mangled[1:].strip("ǁ").replace("ǁ", ".")
    return f"{path.rpartition('.')[2]}.{parts}".replace(GETTER, "")


def pattern_of(only: str) -> str:
    """mutmut's names of (at least) the mutants of the chosen functions."""
    module, _, function = only.partition(".")
    outer, dot, inner = (function or "*").rpartition(".")
    return f"kvledger.*{module}.x?{outer.replace('.', 'ǁ')}{'ǁ*' if dot else ''}{inner}__mutmut_*"


def _results() -> list[tuple[Path, dict[str, int | None]]]:
    found = []
    for meta in sorted((WORK / "mutants" / "src").rglob("*.meta")):
        path = meta.relative_to(WORK / "mutants").with_suffix("")
        found.append((path, json.loads(meta.read_text(encoding="utf-8"))["exit_code_by_key"]))
    return found


def is_chosen(function: str, only: list[str]) -> bool:
    """Whether one of the globs names the function."""
    return any(fnmatch.fnmatchcase(function, one) for one in only)


def how_they_ended(only: list[str], names: list[str]) -> dict[str, tuple[Mutant, str]]:
    """The chosen mutants by name, each with mutmut's word for its end. A killed mutant names only its function, because
    a diff takes longer than most tests."""
    from mutmut.mutation.diff_apply import get_diff_for_mutant  # in this tool's own environment only
    from mutmut.stats import status_by_exit_code

    statuses = status_by_exit_code.copy()
    statuses[-signal.SIGSEGV] = "killed"  # a test has crashed, and it passes without the mutant

    def mutant(name: str, path: Path, status: str) -> Mutant:
        function = function_of(name)
        return (
            Mutant(function, "", "") if status in KILLED else mutant_of(function, get_diff_for_mutant(name, path=path))
        )

    return {
        name: (mutant(name, path, statuses[code]), statuses[code])
        for path, codes in _results()
        for name, code in codes.items()
        if is_chosen(function_of(name), only) and is_chosen(name, names)
    }


def run_mutmut(names: list[str], jobs: int) -> None:
    """mutmut's own output goes to a log; the last line of it is shown if it fails."""
    mutmut = Path(sys.executable).parent / "mutmut"
    with (WORK / "mutmut.log").open("w") as log:
        command = [str(mutmut), "run", "--max-children", str(jobs), *names]
        plain = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "OMP_NUM_THREADS": "1"}  # .venv has other plugins
        plain["PYTHONPATH"] = os.pathsep.join(map(str, (ROOT / "conformance", ROOT)))  # test helpers import scripts/
        code = subprocess.run(
            command, cwd=WORK, env=plain, stdout=log, stderr=subprocess.STDOUT, check=False
        ).returncode
    if code != 0:
        tail = (WORK / "mutmut.log").read_text(errors="replace").replace("\r", "\n").splitlines()[-25:]
        sys.exit("\n".join([*tail, f"error: mutmut ended with {code}; all of it is in {WORK / 'mutmut.log'}"]))


def entry(mutant: Mutant) -> str:
    """A mutant as survivors.toml would have it."""
    fields = [("function", mutant.function), ("was", mutant.was), ("now", mutant.now), ("reason", "")]
    return "\n".join(["[[survivor]]", *(f"{name} = {json.dumps(text, ensure_ascii=False)}" for name, text in fields)])


def show(verdict: Verdict, cpu_s: float, wall_s: float) -> None:
    """The page that a person reads."""
    for mutant in verdict.unexplained:
        print(f"no test tells this mutant from the code:\n\n{entry(mutant)}\n")
    for mutant in verdict.stale:
        print(f"explained, but no such mutant lives (any more): remove it from survivors.toml\n\n{entry(mutant)}\n")
    total = sum(verdict.statuses.values())
    ends = ", ".join(f"{count} {status}" for status, count in verdict.statuses.items())
    print(f"{total} mutants: {ends}")
    print(
        f"survivors explained {verdict.explained}, unexplained {len(verdict.unexplained)}, stale {len(verdict.stale)}"
    )
    print(f"{cpu_s:.0f} s of CPU time in {wall_s:.0f} s")


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/mutation.sh", description=__doc__.splitlines()[0])
    parser.add_argument(
        "--only", nargs="+", default=["*"], metavar="GLOB", help="functions, as in 'ledger.Ledger.emit_*' 'staging.*'"
    )
    parser.add_argument("--again", action="store_true", help="only the mutants that survived their last run")
    parser.add_argument("--jobs", type=int, default=2, metavar="N", help="mutants at a time (default 2)")
    parser.add_argument(
        "--json", type=lambda name: Path(name).absolute(), metavar="FILE", help="write the figures there"
    )
    chosen = parser.parse_args()
    explained = read_survivors(SURVIVORS)
    started = time.monotonic()
    alive = set(ALIVE.read_text(encoding="utf-8").split()) if ALIVE.exists() else set()
    complete = chosen.only == ["*"] and not chosen.again
    names = ["*"] if complete else [pattern_of(one) for one in chosen.only]
    if chosen.again:
        names = [name for name in sorted(alive) if is_chosen(function_of(name), chosen.only)]
    mutated = modules([function_of(name) for name in names] if chosen.again else chosen.only)
    if not mutated:
        parser.error(f"no mutant matches {chosen.only}: name a module of workspace.toml, or run without --again")
    ended: dict[str, tuple[Mutant, str]] = {}
    for batch in batches(mutated):
        make_copy(batch)
        run_mutmut([] if complete else names, chosen.jobs)
        with contextlib.chdir(WORK):  # where mutmut looks for its settings
            ended |= how_they_ended(chosen.only, names if chosen.again else ["*"])
        alive = (alive - ended.keys()) | {name for name, (_, status) in ended.items() if status not in KILLED}
        ALIVE.write_text("\n".join(sorted(alive)), encoding="utf-8")
        print(f"{time.monotonic() - started:5.0f} s: {len(ended)} mutants, up to {batch[-1]}", flush=True)
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_s, wall_s = usage.ru_utime + usage.ru_stime, time.monotonic() - started
    verdict = judge(list(ended.values()), explained, complete=complete)
    show(verdict, cpu_s, wall_s)
    if chosen.json:
        figures = {
            "mutants": sum(verdict.statuses.values()),
            **verdict.statuses,
            "explained": verdict.explained,
            "unexplained": len(verdict.unexplained),
            "stale": len(verdict.stale),
            "cpu_s": round(cpu_s),
        }
        chosen.json.write_text(json.dumps(figures, indent=2) + "\n", encoding="utf-8")
    return 0 if verdict.holds else 1


if __name__ == "__main__":
    sys.exit(main())
