"""The commands of conformance/README.md, exactly as they are printed, in a new environment with the installed package."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from xml.etree import ElementTree

import pytest
import yaml

from kvledger_conformance.suite.scenarios import SCENARIOS

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "conformance/README.md").read_text()
FENCED = dict(re.findall(r"^```(\w+)\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE))
INSTALL, FIRST, *OTHERS = re.findall(r"^    (\S.*)", re.sub(r"(?ms)^```.*?^```", "", PAGE), re.MULTILINE)
SCREEN_LINES = 60


class Author:
    """A checkout of the suite, and an environment that has vLLM."""

    def __init__(self, folder):
        self.checkout, venv = folder / "checkout", folder / "venv"
        leftovers = shutil.ignore_patterns("__pycache__", "*.egg-info", "build")
        shutil.copytree(ROOT / "conformance", self.checkout / "conformance", ignore=leftovers)
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True, timeout=120)
        (packages,) = venv.glob("lib/python*/site-packages")
        (packages / "vllm.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n")
        for program in ("pip", "pytest"):
            (venv / "bin" / program).write_text(f'#!/bin/sh\nexec {venv}/bin/python -m {program} "$@"\n')
            (venv / "bin" / program).chmod(0o755)
        inherited = {
            name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "VLLM_", "PYTEST"))
        }
        offline = {"PIP_NO_BUILD_ISOLATION": "0"}  # pip reads 0 as "use the setuptools that is here"
        self.environment = inherited | offline | {"PATH": f"{venv}/bin:{os.environ['PATH']}", "TMPDIR": str(folder)}

    def run(self, command, **variables):
        return subprocess.run(
            ["bash", "-c", command],
            cwd=self.checkout,
            env=self.environment | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=800,
            check=False,
        )


@pytest.fixture(scope="module")
def author(tmp_path_factory):
    made = Author(tmp_path_factory.mktemp("author"))
    installed = made.run(INSTALL)
    assert installed.returncode == 0, installed.stdout
    return made


@pytest.fixture(scope="module")
def with_a_connector(author):
    """The author has the README's connector and target. That connector builds on the test's own."""
    shutil.copytree(Path(__file__).with_name("my_package"), author.checkout / "my_package")
    shutil.copytree(ROOT / "tests/conformance", author.checkout / "tests/conformance")
    (author.checkout / "tests/__init__.py").touch()
    (author.checkout / "test_scenarios.py").write_text(FENCED["python"])
    return author


def test_the_first_command_gives_its_verdict_on_one_screen(author):
    done = author.run(FIRST)
    lines = [line.strip() for line in done.stdout.splitlines()]
    assert done.returncode == 1, done.stdout
    assert f"{len(SCENARIOS)}/{len(SCENARIOS)}" in done.stdout
    assert "blocks-held-during-dma      broken" in lines
    assert "stored-bytes-right          broken" in lines
    assert set(FENCED["text"].splitlines()) <= set(lines), done.stdout
    assert "error of the suite" not in done.stdout
    assert len(lines) <= SCREEN_LINES, done.stdout


@pytest.mark.deep
@pytest.mark.parametrize("command", OTHERS)
def test_another_command_runs(with_a_connector, command):
    done = with_a_connector.run(command)
    assert done.returncode == 0, done.stdout
    assert re.search(r"0 of \d+ properties broken|\d\d passed|preempt/slow-save ", done.stdout), done.stdout


@pytest.mark.deep
def test_the_job_for_github_actions_runs(with_a_connector):
    checkout = with_a_connector.checkout
    shutil.copytree(checkout / "conformance", checkout / ".kvledger/conformance")
    (checkout / "known-failures.txt").write_text("# none so far\n")
    for step in yaml.safe_load(FENCED["yaml"])["conformance"]["steps"]:
        if "run" in step:
            done = with_a_connector.run(step["run"], CONFORMANCE_VENVS=str(checkout / "venvs"))
            assert done.returncode == 0, done.stdout
    suite = ElementTree.parse(checkout / "result.xml").find("testsuite")
    assert int(suite.get("tests")) - int(suite.get("skipped")) >= 60
