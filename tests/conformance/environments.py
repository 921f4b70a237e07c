"""Interpreters with a release of vLLM and further packages, for connectors that do not run in the tests' own."""

import hashlib
import os
import sys
from pathlib import Path

from kvledger_conformance.suite import overlay, venvs

ROOT = Path(__file__).parents[2]
CACHE = ROOT / ".cache" / "connectors"
LMCACHE_IMPORTS = ("aiofile==3.14.0", "aiofiles==25.1.0", "caio==1.0.2", "nvtx==0.2.17")


def python_with(release):
    if release == overlay.BASE and overlay.has_base():
        return Path(sys.executable)
    return overlay.python_for(release, venvs.default_root())


def variables_with(packages):
    """The environment of a process that can import these packages, the suite and the tests."""
    paths = [*map(_installed, packages), *venvs.own_paths(), ROOT]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, paths)), "PYTHONHASHSEED": "0"}


def _installed(requirement):
    """A folder with only this package, and without its dependencies."""
    folder = CACHE / hashlib.sha256(requirement.encode()).hexdigest()[:12]
    with venvs.locked(CACHE):
        is_there = folder.exists()
        if not is_there and not venvs.pip(Path(sys.executable), "install", "--no-deps", "-t", str(folder), requirement):
            raise RuntimeError(f"pip could not install {requirement}")
    return folder
