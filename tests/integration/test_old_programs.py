"""Programs that were written for earlier releases. They see what a comparison of parameters cannot: changed behaviour."""

import importlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.earlier import RELEASES, unpack
from tests.support.releases import until


@pytest.mark.filterwarnings("ignore:kvledger.* is internal:DeprecationWarning")
@pytest.mark.parametrize("commit", RELEASES)
def test_a_program_works_today(commit, tmp_path):
    importlib.import_module(f"tests.integration.old_programs.for_{commit}").main(tmp_path)


@pytest.mark.deep
@until(33)  # the first commit runs on no later release
@pytest.mark.parametrize("commit", RELEASES)
def test_a_program_works_on_its_own_release(commit, tmp_path, tmp_path_factory):
    unpack(commit, tmp_path)
    program = Path(__file__).with_name("old_programs") / f"for_{commit}.py"
    command = [sys.executable, program, tmp_path_factory.mktemp("store")]
    subprocess.run(
        command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": "impl:conformance:."}, check=True, timeout=600
    )
