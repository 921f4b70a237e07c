"""What all tests share: the markers that follow from their folders, which tests run, and counts as JSON."""

import contextlib
import functools
import importlib.metadata
import json
from collections.abc import Collection, Iterator
from pathlib import Path

import pytest

from scripts import selection
from scripts.selection import ROOT, SEED_VARIABLE, seed

OUTCOMES = ("passed", "failed", "error", "skipped", "xfailed", "xpassed")
STAGE_MARKERS = {
    "quick",
    "e2e",
    "gpu",
    "published",
    "release",
    "needs_newest_vllm",
    "vllm_interface",
    "mooncake_interface",
}
"""A run that asks only for such markers imports only the files that have them, so write them in the test's own file."""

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
    parser.addoption("--ci", action="store_true", help="only the short tests, as .ci/run")
    parser.addoption("--long", action="store_true", help="only the tests that .ci/run leaves out")
    parser.addoption("--since", metavar="COMMIT", help="only the tests that the changes since then concern")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Hypothesis gets the project's seed, unless `--hypothesis-seed` gives another."""
    if getattr(config.option, "hypothesis_seed", "") is None:
        config.option.hypothesis_seed = str(seed())


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """To import all test files takes longer than the quick tests do."""
    markers = set(config.option.markexpr.split(" or "))
    if collection_path.suffix != ".py" or not markers <= STAGE_MARKERS or not collection_path.is_relative_to(ROOT):
        return None
    if markers.intersection(selection.folder_of(collection_path.relative_to(ROOT).as_posix()).markers):
        return None
    source = collection_path.read_text(encoding="utf-8")
    return None if any(f"mark.{marker}" in source for marker in markers) else True


def has(item: pytest.Item, marker: str) -> bool:
    return item.get_closest_marker(marker) is not None


def is_long(item: pytest.Item) -> bool:
    """Whether `.ci/run` leaves a test out."""
    return (has(item, "long") or has(item, "deep")) and not has(item, "short")


def is_concerned(item: pytest.Item, changed: Collection[str]) -> bool:
    """Whether `./dev test --changed` runs a test."""
    markers = ("covers",) if is_long(item) else ("covers", "uses")
    paths = [path for marker in markers for mark in item.iter_markers(marker) for path in mark.args]
    return item.nodeid.partition("::")[0] in changed or selection.touches(changed, paths)


def chosen(config: pytest.Config, items: list[pytest.Item]) -> list[pytest.Item]:
    """The tests that are to run now."""
    if config.option.since:
        changed = selection.changed_files(config.option.since)
        return [item for item in items if is_concerned(item, changed)]
    if config.option.ci or config.option.long:
        return [item for item in items if is_long(item) == config.option.long]
    if config.option.deep or "deep" in config.option.markexpr:
        return items
    return [item for item in items if not has(item, "deep")]


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Markers first; then, of what `-m` has left, what is to run now."""
    for item in items:
        folder = selection.folder_of(item.nodeid)
        for marker in (*folder.markers, pytest.mark.covers(*folder.covers), pytest.mark.uses(*folder.uses)):
            item.add_marker(marker)
    yield
    items[:] = sorted(chosen(config, items), key=lambda item: not has(item, "starts_first"))


def pytest_sessionfinish(session: pytest.Session) -> None:
    """A change may concern no test, and an interrupted run may have left none."""
    options = session.config.option
    may_be_empty = options.since or getattr(options, "goes_on", False)
    if may_be_empty and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int, config: pytest.Config) -> None:
    if seed():
        terminalreporter.write_line(f"generated tests ran with {SEED_VARIABLE}={seed()}")
    if path := config.getoption("--json"):
        counts = {outcome: len(terminalreporter.stats.get(outcome, [])) for outcome in OUTCOMES}
        path.write_text(json.dumps({"exit_code": int(exitstatus), **counts}, indent=2) + "\n")
