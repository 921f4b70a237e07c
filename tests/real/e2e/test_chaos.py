"""Everything goes wrong at once, for a short while: what `./dev chaos` does for long."""

from pathlib import Path

import pytest

from tests.support.demos import BOUND_S, ROOT
from tests.support.processes import python

pytestmark = pytest.mark.usefixtures("forked_engines")

SHORT = ("--minutes", "0.5", "--seed", "4", "--prompts", "6")  # this seed kills the master after 6 s


def test_answers_and_stored_bytes_are_right_and_nothing_is_left(tmp_path: Path) -> None:
    page = tmp_path / "chaos.md"
    run = python("-m", "demo.chaos", *SHORT, "--page", str(page), folder=ROOT, timeout_s=BOUND_S)
    assert run.returncode == 0, run.stderr + run.stdout
    assert run.stdout.endswith("\nall of it holds\n")
    assert "All of it holds." in page.read_text()
