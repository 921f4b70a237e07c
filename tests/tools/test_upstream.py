"""The command on each page of conformance/upstream/ shows its bug in the installed vLLM."""

import multiprocessing
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvledger_conformance.engine.compat import RELEASE
from kvledger_conformance.suite import driver, loading
from kvledger_conformance.suite.scenarios import SCENARIOS

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / "conformance/upstream"
PAGES = {p.stem: p.read_text() for p in sorted(FOLDER.glob("*-*.md"))}
SCRIPTS = sorted(p.stem for p in FOLDER.glob("*-*.py"))
ON_A_REAL_ENGINE = [name for name in PAGES if name.startswith("hf3fs-")]
COMMAND = re.compile(r"""--target (\S+) .* scenario "(.+)" breaks `(\S+)`""")
ON_A_FIXED_VLLM = [f"{name}:fixed" for name in SCRIPTS if name != "wrong-token-after-failed-load"]


@pytest.fixture(scope="module")
def said() -> str:
    """What all scripts print, with their exit status."""
    command = [sys.executable, str(ROOT / "tests/support/forked.py"), *SCRIPTS, *ON_A_FIXED_VLLM]
    environment = {**os.environ, "PYTHONPATH": str(FOLDER)}
    return subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout


@pytest.mark.long
@pytest.mark.parametrize("name", SCRIPTS + ON_A_FIXED_VLLM)
def test_a_script_sees_its_bug_unless_it_is_fixed(said, name):
    assert f"{name} ended with {int(name in ON_A_FIXED_VLLM)}\n" in said, said


def broken_by(target: str, title: str) -> str | None:
    (scenario,) = (s for s in SCENARIOS if s.name == title)
    violation = driver.replay(loading.target_for(target, None), scenario.shape, scenario.script)
    return None if violation is None else violation.name


@pytest.mark.long
def test_the_scenario_of_a_page_shows_its_bug():
    with multiprocessing.get_context("spawn").Pool(1) as process:  # these bugs leave threads that never end
        for name in sorted(PAGES.keys() - {*SCRIPTS, *ON_A_REAL_ENGINE}):
            ((*scenario, breaks),) = COMMAND.findall(PAGES[name])
            assert process.apply_async(broken_by, scenario).get(300) == breaks, name


@pytest.mark.deep
def test_a_real_engine_shows_the_bugs_of_hf3fs():
    environment = {**os.environ, "PYTHONPATH": f"{ROOT}/conformance"}
    command = [sys.executable, str(FOLDER / "hf3fs.py")]
    said = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True, timeout=600).stdout
    for name in ON_A_REAL_ENGINE:
        (line,) = re.findall(r'prints "(.+)"', PAGES[name])
        assert (line in said) == (RELEASE < (0, 34) or "preemption" not in name), said


@pytest.mark.parametrize("name", PAGES)
def test_a_page_says_what_a_report_needs(name):
    command = f"`python {name}.py`" if name in SCRIPTS else "`kvledger-conformance "
    command = "`python hf3fs.py`" if name in ON_A_REAL_ENGINE else command
    for part in ("**Symptom.**", command, "**Cause.**", "**Suggested fix.**"):
        assert part in PAGES[name]
