"""Programs that tests need and PyPI does not have, such as helm, etcd, Prometheus and a browser."""

import os
import shutil
import subprocess
from pathlib import Path
from typing import NoReturn

import pytest

ROOT = Path(__file__).resolve().parents[2]
VENV = Path(os.environ.get("KVLEDGER_DEV_VENV") or ROOT / ".venv")
INSTALL_S = 2400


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


def conda_python() -> str:
    """conda-forge's Python, with kvledger and vLLM. The first call installs it, because only a nightly test needs it."""
    if not shutil.which("micromamba"):
        missing("micromamba is missing: put it on PATH")
    script = ROOT / "scripts" / "conda_python.sh"
    return subprocess.check_output([script], text=True, timeout=INSTALL_S).strip()
