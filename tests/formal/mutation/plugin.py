"""The `conftest.py` of the folder in which mutmut works. It makes the test run of one mutant short."""

import contextlib
import os
import resource
from pathlib import Path

import hypothesis.core
import pytest
from hypothesis import HealthCheck, Phase, settings

from tests.formal.mutation.verdict import Mutant

# Generated tests have a fixed seed, and do not shrink a failure.
hypothesis.core.global_force_seed = 0
settings.register_profile(
    "mutants",
    deadline=None,
    database=None,
    phases=[Phase.explicit, Phase.generate],
    suppress_health_check=list(HealthCheck),
)
settings.load_profile("mutants")
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a mutant may give the copy loop a wrong address


def killers() -> Path | None:
    """The file with the tests that have killed mutants of the function under test. None if no mutant is active."""
    function, is_mutant, _ = os.environ.get("MUTANT_UNDER_TEST", "").partition("__mutmut_")
    return Path(__file__).with_name(f"{function}.killers") if is_mutant else None


def pytest_sessionstart() -> None:
    """A mutant that only relaxes a `zip` needs no test. It would pass all tests of its function, which takes longest."""
    if killers() is None:
        return
    from mutmut.mutation.data import MutantLineSpans  # in mutmut's own environment only

    module, _, mutant = os.environ["MUTANT_UNDER_TEST"].rpartition(".")
    names = [mutant.rpartition("_")[0] + "_orig", mutant]
    with contextlib.chdir(".."):
        sources = MutantLineSpans.load(Path("src", *module.split(".")).with_suffix(".py")).read_function_sources(names)
    was, now = (source.replace(name, "").strip() for source, name in zip(sources, names, strict=True))
    if was != now and Mutant(mutant, was, now).only_relaxes_zip:
        os._exit(pytest.ExitCode.OK)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """A test that has just killed a mutant often kills the next mutant too, so it runs first."""
    if (file := killers()) is not None and file.exists():
        last_kill = {test: line for line, test in enumerate(file.read_text(encoding="utf-8").splitlines())}
        items.sort(key=lambda item: -last_kill.get(item.nodeid, -1))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    """End the mutant's process at the first failure, because nobody reads the report."""
    failed = call.excinfo is not None and call.excinfo.errisinstance((Exception, pytest.fail.Exception))
    if failed and not item.get_closest_marker("xfail") and (file := killers()) is not None:
        with file.open("a", encoding="utf-8") as out:
            print(item.nodeid, file=out)
        os._exit(pytest.ExitCode.TESTS_FAILED)
