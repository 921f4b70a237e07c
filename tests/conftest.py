"""What all tests share: markers that follow from names, which tests run, and counts as JSON."""

import contextlib
import functools
import importlib.metadata
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts import selection
from scripts.selection import CHECKS, ROOT, SEED_VARIABLE, seed

OUTCOMES = ("passed", "failed", "error", "skipped", "xfailed", "xpassed")

# Each connector asks for several versions, and each answer parses a long description. The tests build thousands of connectors.
importlib.metadata.version = functools.cache(importlib.metadata.version)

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
    parser.addoption("--ci", "--landing", action="store_true", help="only the short tests, as .ci/run")
    parser.addoption("--long", action="store_true", help="only the tests that .ci/run leaves out")
    parser.addoption("--since", metavar="COMMIT", help="only the tests that the changes since then concern")
    parser.addoption("--due", action="store_true", help="--since, with the last commit that you have pushed")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Hypothesis gets the project's seed, unless `--hypothesis-seed` gives another."""
    config.addinivalue_line("markers", "vllm_contract: the short part of `vllm_interface`, for older releases")
    config.addinivalue_line("markers", "main_job: the demo on real engines")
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


def chosen(config: pytest.Config, items: list[pytest.Item]) -> list[pytest.Item]:
    """The tests that are to run now."""
    if config.option.since or config.option.due:
        changed = selection.changed_files(config.option.since or selection.default_base())
        return [item for item in items if selection.is_concerned(item.nodeid, changed, is_long=is_long(item))]
    if config.option.ci or config.option.long:
        return [item for item in items if is_long(item) == config.option.long]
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
    items[:] = sorted(chosen(config, items), key=turn)


def pytest_sessionfinish(session: pytest.Session) -> None:
    """A change may concern no test, and an interrupted run may have left none."""
    options = session.config.option
    may_be_empty = options.due or options.since or getattr(options, "goes_on", False)
    if may_be_empty and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config) -> None:
    if seed():
        terminalreporter.write_line(f"generated tests ran with {SEED_VARIABLE}={seed()}")
    if config.option.due:
        terminalreporter.write_line(selection.DUE_NOTE)
    if path := config.getoption("--json"):
        counts = {outcome: len(terminalreporter.stats.get(outcome, [])) for outcome in OUTCOMES}
        path.write_text(json.dumps({"exit_code": int(exitstatus), **counts}, indent=2) + "\n")
