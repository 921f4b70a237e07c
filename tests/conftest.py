"""What all tests share: markers that follow from names, which tests run, the record of long tests, and counts as JSON."""

from __future__ import annotations

import contextlib
import gc
import importlib.metadata
import json
from collections import Counter
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

from scripts import selection
from scripts.passed import Record, hash_files
from scripts.selection import CHECKS, SEED_VARIABLE, seed

ROOT = Path(__file__).resolve().parent.parent
OUTCOMES = ("passed", "failed", "error", "skipped", "xfailed", "xpassed")
LEFT_OUT = pytest.StashKey[list[str]]()
RECORD = pytest.StashKey[dict[str, str]]()
INPUTS = pytest.StashKey[str]()
"""The hash of a long test's inputs at the start of the run."""
PHASES = pytest.StashKey[list[str]]()
"""The outcomes of a test's set-up, call and tear-down."""

with contextlib.suppress(ImportError):  # scripts/gpu-check.sh does without it
    from hypothesis import HealthCheck, settings

    # A busy machine is no fault.
    settings.register_profile(
        "kvledger", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=False, database=None
    )
    settings.load_profile("kvledger")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--json", type=Path, metavar="FILE", help="write the number of tests by outcome there")
    parser.addoption("--deep", action="store_true", help="deep tests, too")
    parser.addoption(
        "--ci", "--landing", action="store_true", help="as CI: the short tests, and the long tests that are due"
    )
    parser.addoption("--due", action="store_true", help="only the long tests that are due")
    parser.addoption("--since", metavar="COMMIT", help="only the short tests that the changes since then concern")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Hypothesis gets the project's seed, unless `--hypothesis-seed` gives another."""
    if getattr(config.option, "hypothesis_seed", "") is None:
        config.option.hypothesis_seed = str(seed())


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """To import all test files takes longer than the quick tests do."""
    markers = set(config.option.markexpr.split(" or "))
    if collection_path.suffix != ".py" or not markers <= CHECKS["markers"].keys():
        return None
    files = [start.partition("::")[0] for marker in markers for start in CHECKS["markers"][marker]]
    return None if selection.is_in(files, collection_path.relative_to(ROOT).as_posix()) else True


def is_long(item: pytest.Item) -> bool:
    return selection.is_long(item.nodeid, deep=item.get_closest_marker("deep") is not None)


def other_releases() -> str:
    """The releases of this run that are not those of .venv. A pass with one release says nothing of another release."""
    text = ""
    if (vllm := installed("vllm")) not in (None, selection.VLLM[0]):
        text += f" on vLLM {vllm}"
    if installed("mooncake-transfer-engine-cuda13") == selection.MOONCAKE:
        text += f" on Mooncake {selection.MOONCAKE}"
    return text


def installed(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


RELEASES = other_releases()


def hash_inputs(long_tests: list[pytest.Item]) -> None:
    hashes: dict[tuple[str, ...], str] = {}
    for item in long_tests:
        inputs = tuple(selection.inputs(item.nodeid))
        if inputs not in hashes:
            hashes[inputs] = hash_files(inputs)
        item.stash[INPUTS] = hashes[inputs]


def record_at_start(config: pytest.Config) -> dict[str, str]:
    """All processes of a run must choose the same tests, also a process that replaces a crashed process."""
    if hasattr(config, "workerinput"):
        return config.workerinput["record"]
    return config.stash.setdefault(RECORD, Record().read())


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    node.workerinput["record"] = record_at_start(node.config)


def chosen(config: pytest.Config, items: list[pytest.Item]) -> list[pytest.Item]:
    """The tests that are to run now."""
    short = [item for item in items if INPUTS not in item.stash]
    if config.option.since:
        changed = selection.changed_files(config.option.since)
        not_e2e = [item for item in short if not item.get_closest_marker("e2e")]
        return [item for item in not_e2e if selection.is_concerned(item.nodeid, changed)]
    if config.option.ci or config.option.due:
        record = record_at_start(config)
        long = [item for item in items if INPUTS in item.stash]
        due = [item for item in long if record.get(item.nodeid + RELEASES) != item.stash[INPUTS]]
        config.stash[LEFT_OUT] = [item.nodeid for item in set(long) - set(due)]
        wanted = {*due} if config.option.due else {*due, *short}
        return [item for item in items if item in wanted]
    if config.option.deep or "deep" in config.option.markexpr:
        return items
    return [item for item in items if item.get_closest_marker("deep") is None]


def turn(item: pytest.Item) -> int:
    """Files that take long begin first: else the last of them runs alone."""
    file = item.nodeid.partition("::")[0]
    first = CHECKS["first"]
    return first.index(file) if file in first else len(first)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Markers first; then, of what `-m` has left, what is to run now."""
    for item in items:
        for marker, starts in CHECKS["markers"].items():
            if selection.is_in(starts, item.nodeid):
                item.add_marker(marker)
    yield
    hash_inputs([item for item in items if is_long(item)])
    items[:] = sorted(chosen(config, items), key=turn)


@pytest.fixture(scope="module", autouse=True)
def _short_garbage_collections() -> None:
    """vLLM, PyTorch and the caches of earlier files have millions of objects.

    Each full run of the garbage collector would look at all of them. On a busy host, that pause can outlast a lookup's limit.
    """
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    outcomes = item.stash.setdefault(PHASES, [])
    outcomes.append(report.outcome)
    if report.when == "teardown" and INPUTS in item.stash:
        note_long_test(item, outcomes)
    return report


def note_long_test(item: pytest.Item, outcomes: list[str]) -> None:
    """A skipped test stays due. So does a test whose inputs somebody has edited during the run."""
    name, inputs = item.nodeid + RELEASES, item.stash[INPUTS]
    if "failed" in outcomes:
        Record().note(name, inputs, passed=False)
    elif outcomes == ["passed"] * 3 and hash_files(selection.inputs(item.nodeid)) == inputs:
        Record().note(name, inputs, passed=True)


def pytest_sessionfinish(session: pytest.Session) -> None:
    """With several processes, only these know which tests there are."""
    options = session.config.option
    if hasattr(session.config, "workeroutput"):
        session.config.workeroutput["left_out"] = session.config.stash.get(LEFT_OUT, [])
    elif (options.due or options.since) and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    node.config.stash[LEFT_OUT] = getattr(node, "workeroutput", {}).get("left_out", [])


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config) -> None:
    if seed():
        terminalreporter.write_line(f"generated tests ran with {SEED_VARIABLE}={seed()}")
    if left_out := config.stash.get(LEFT_OUT, []):
        files = Counter(name.partition("::")[0] for name in sorted(left_out))
        terminalreporter.section("long tests that did not run, because they have passed with the same inputs")
        terminalreporter.write_line(", ".join(f"{file} ({count})" for file, count in files.items()))
    if path := config.getoption("--json"):
        counts = {outcome: len(terminalreporter.stats.get(outcome, [])) for outcome in OUTCOMES}
        path.write_text(json.dumps({"exit_code": int(exitstatus), **counts}, indent=2) + "\n")
