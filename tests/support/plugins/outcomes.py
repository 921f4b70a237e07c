"""Writes each test's outcome into the results of a run, and says whether a failed test may run a second time."""

import re
from collections.abc import Generator
from pathlib import Path

import pytest

from scripts.results import Results

WRONG_BYTES_MESSAGE = re.compile(r"(?i)wrong (KV|bytes?|answers?|tokens?)\b")
WRONG_BYTES_ASSERTION = re.compile(
    r"(\b|_)(equal|same_block|poisoned|right|wrong|violation)(\b|_)|again == answer|bytes_of\(|\.any\(\)"
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--results", type=Path, metavar="FILE", help="add outcomes there, and leave out the tests it has")
    parser.addoption("--stage", default="", metavar="NAME", help="the name of this run in --results")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.results:
        config.pluginmanager.register(Recorder(Results(config.option.results), config.option.stage))


def found_wrong_bytes(error: pytest.ExceptionInfo[BaseException]) -> bool:
    """Whether the error says so, or the assertion that has failed compares bytes."""
    if WRONG_BYTES_MESSAGE.search(str(error.value)):
        return True
    if not error.errisinstance(AssertionError) or error.traceback[-1].frame.code.fullsource is None:
        return False
    return bool(WRONG_BYTES_ASSERTION.search(str(error.traceback[-1].statement)))


class Recorder:
    def __init__(self, results: Results, stage: str) -> None:
        self._results = results
        self._stage = stage
        self._phases: list[pytest.TestReport] = []
        self._final: set[str] = set()

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        done = {test["test"] for test in self._results.tests(self._stage)}
        config.option.goes_on = bool(done)
        items[:] = [item for item in items if item.nodeid not in done]
        self._final = {item.nodeid for item in items if item.get_closest_marker("no_second_run")}

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            failure = {"outcome": "failed", "output": report.longreprtext, "is_final": True}
            self._results.add(stage=self._stage, test=report.nodeid, **failure)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        report.wrong_bytes = report.failed and call.excinfo is not None and found_wrong_bytes(call.excinfo)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._phases.append(report)

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        phases, self._phases = self._phases, []
        entry: dict[str, object] = {"seconds": round(sum(phase.duration for phase in phases), 2)}
        entry["outcome"] = "skipped" if any(phase.skipped for phase in phases) else "passed"
        if failed := [phase for phase in phases if phase.failed]:
            wrong_bytes = any(getattr(phase, "wrong_bytes", False) for phase in failed)
            entry["outcome"] = "failed"
            entry["output"] = "\n".join([*(phase.longreprtext for phase in failed), failed[-1].caplog]).strip()
            entry["is_final"] = wrong_bytes or nodeid in self._final
        self._results.add(stage=self._stage, test=nodeid, **entry)
