"""Programs that tests need and PyPI does not have, such as helm, etcd, Prometheus and a browser."""

import os
import shutil
from pathlib import Path
from typing import NoReturn

import pytest

VENV = Path(os.environ.get("KVLEDGER_DEV_VENV") or Path(__file__).resolve().parents[2] / ".venv")


def missing(reason: str) -> NoReturn:
    """Skip a test that lacks something which set-up installs. In CI the test fails: a skip would hide a broken set-up."""
    if os.environ.get("CI", "").lower() in ("", "0", "false"):
        pytest.skip(reason)
    pytest.fail(reason)


def program(*names: str) -> str:
    """The first of these programs that set-up has installed, or that is on PATH."""
    for name in names:
        if found := shutil.which(name, path=VENV / "bin") or shutil.which(name):
            return found
    missing(f"{names[0]} is missing: put it on PATH, or install micromamba and run ./dev setup")
