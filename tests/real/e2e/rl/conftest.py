"""The tests of one file share a site with its engines."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.real.e2e.rl.replicas import Site
from tests.real.e2e.rl.weights import Run


@pytest.fixture(scope="module")
def site(forked_engines: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Site(tmp_path_factory.mktemp("rl")) as site:
        yield site


def pytest_runtest_makereport(item: pytest.Function, call: pytest.CallInfo) -> None:
    """A failed test may leave its engines asleep, or in the middle of an update."""
    if call.excinfo and "site" in item.funcargs:
        item.funcargs["site"].end_engines()


@pytest.fixture
def run(request: pytest.FixtureRequest, tmp_path: Path) -> Run:
    return Run(request.node.name, tmp_path)
