"""A pytest plugin. It runs each test that a twin names a second time, with the twin's mistake in the code."""

from collections.abc import Generator, Iterator
from typing import Any

import pytest

from tests.formal.twins.edits import put_in
from tests.formal.twins.tables import ENTRIES

MISFITS = ("AttributeError", "NameError", "TypeError", "UnboundLocalError")
"""An edit that no longer fits the code causes these errors. kvledger may catch and log them, and the test then fails, too."""


def objection(failure: str | None, log: str, finding: str) -> str | None:
    """Why this run of a test does not reject its twin. `failure` is the text of the failed assertion."""
    if failure is None:
        return "the test passes; make the test stricter"
    if any(error in failure or error in log for error in MISFITS):
        return f"the edit crashes, which shows nothing; update the twin:\n{failure}\n{log}"
    if finding not in failure:
        return f"the test fails without {finding!r}; update the twin:\n{failure}"
    return None


class TwinTest(pytest.Function):
    """An ordinary test that must fail by an assertion."""

    twin: str

    def runtest(self) -> None:
        failure = None
        try:
            super().runtest()
        except (AssertionError, pytest.fail.Exception) as error:
            failure = str(error)
        log = self._request.getfixturevalue("caplog").text
        if why := objection(failure, log, ENTRIES[self.twin].get("finding", "")):
            pytest.fail(f"twin {self.twin}: {why}", pytrace=False)
        print(f"The test rejects the twin {self.twin}: {failure}")


def with_twin(test: pytest.Function, twin: str) -> TwinTest:
    callspec = getattr(test, "callspec", None)
    case = f"twin-{twin}" if callspec is None else f"{callspec.id}-twin-{twin}"
    copy = TwinTest.from_parent(
        test.parent,
        name=f"{test.originalname}[{case}]",
        originalname=test.originalname,
        callspec=callspec,
        fixtureinfo=test._fixtureinfo,
    )
    # pytest makes the id from the parameters, which both runs share.
    copy._id = test.parent.id.child(test.originalname).with_params(case)
    copy.twin = twin
    copy.add_marker("twin")
    return copy


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "twin: an ordinary test that must reject a twin of tests/formal/twins/")


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(collector: pytest.Collector, name: str) -> Generator[None, Any, Any]:
    made = yield
    if not isinstance(made, list):
        return made
    cases = {test.nodeid: test for test in made}
    for twin, entry in ENTRIES.items():
        wanted = entry.get("test", "")
        if wanted.partition("[")[0] != f"{collector.nodeid}::{name}":
            continue
        if wanted not in cases:
            raise collector.CollectError(f"the twin {twin} names the test {wanted}; name one of {list(cases)}")
        made.append(with_twin(cases[wanted], twin))
    return made


@pytest.fixture(autouse=True)
def _twin(request: pytest.FixtureRequest) -> Iterator[None]:
    """The test's own fixtures have the mistake. Fixtures that other tests share are built before this fixture."""
    if isinstance(request.node, TwinTest):
        with put_in(ENTRIES[request.node.twin]):
            yield
    else:
        yield
