"""Programs that tests need and PyPI does not have: helm, docker-compose and etcd."""

import os
import shutil
from pathlib import Path

import pytest

VENV = Path(os.environ.get("KVLEDGER_DEV_VENV") or Path(__file__).resolve().parents[2] / ".venv")


def program(name: str) -> str:
    """The program that `scripts/programs.sh` has installed, or else the program on PATH. Without both, the test is skipped."""
    found = shutil.which(name, path=VENV / "bin") or shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is missing: put it on PATH, or install micromamba and run ./dev setup")
    return found
