"""Python packages that only long tests need. Each set is installed in .cache when a test first asks for it."""

import sys
from pathlib import Path

from kvledger_conformance.suite import venvs
from tests.support.programs import missing

ROUTER = ("vllm-router==0.1.17", "orjson==3.13.0")
NIXL = ("nixl==1.5.1", "nixl-cu12==1.5.1")
"""The build for CUDA 12 also runs without CUDA. The environment has all else that these packages need."""


def folder_with(packages: tuple[str, ...]) -> Path:
    """A folder for PYTHONPATH."""
    root = venvs.default_root()
    folder = root / "+".join(packages).replace("==", "-")
    with venvs.locked(root):
        if not (folder / ".ready").exists():
            if not venvs.pip(
                Path(sys.executable), "install", "--no-deps", "--upgrade", f"--target={folder}", *packages
            ):
                missing(f"pip could not install {' '.join(packages)}")
            (folder / ".ready").touch()
    return folder
