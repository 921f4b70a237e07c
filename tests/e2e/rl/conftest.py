"""The tests of one file share a site with its engines."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.rl.replicas import Site
from tests.e2e.rl.weights import Run


@pytest.fixture(scope="module")
def shared_site(forked_engines: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Site(tmp_path_factory.mktemp("rl")) as site:
        yield site


@pytest.fixture
def site(shared_site: Site, request: pytest.FixtureRequest) -> Iterator[Site]:
    failures = request.session.testsfailed
    yield shared_site
    if request.session.testsfailed > failures:
        shared_site.end_engines()  # they may be asleep, or in the middle of an update


@pytest.fixture
def run(request: pytest.FixtureRequest, tmp_path: Path) -> Run:
    return Run(request.node.name, tmp_path)
