"""Packages of Python and of Debian that only long tests need. Each set is installed in .cache when a test first asks for it."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest
from filelock import FileLock

from kvledger_conformance.suite import venvs
from tests.support.programs import missing

TIMEOUT_S = 600
ROUTER = ("vllm-router==0.1.17", "orjson==3.13.0")
DYNAMO = ("ai-dynamo==1.6.1", "ai-dynamo-runtime==1.6.1")
NIXL = ("nixl==1.5.1", "nixl-cu12==1.5.1")
"""The build for CUDA 12 also runs without CUDA. The environment has all else that these packages need."""


def folder_with(packages: tuple[str, ...]) -> Path:
    """A folder for PYTHONPATH."""
    root = venvs.default_root()
    folder = root / "+".join((*packages, sys.implementation.cache_tag)).replace("==", "-")
    with venvs.locked(root):
        if not (folder / ".ready").exists():
            if not venvs.pip(
                Path(sys.executable), "install", "--no-deps", "--upgrade", f"--target={folder}", *packages
            ):
                missing(f"pip could not install {' '.join(packages)}")
            (folder / ".ready").touch()
    return folder


def unpack_debian(folder: Path, wanted: Callable[[Callable[..., str]], Iterable[str]]) -> None:
    """Unpack the packages that `wanted` names into the folder, once. `wanted` gets a function that runs a command of apt.

    apt gets package lists of its own, because the system's lists may be missing or outdated.
    """
    if not Path("/etc/debian_version").exists() or os.uname().machine != "x86_64":
        pytest.skip(f"{folder.name} is made from Debian's packages for x86-64")
    folder.parent.mkdir(exist_ok=True)
    with FileLock(f"{folder}.lock", timeout=TIMEOUT_S), tempfile.TemporaryDirectory() as work:
        if (folder / "complete").exists():
            return
        shutil.rmtree(folder, ignore_errors=True)
        Path(work, "lists/partial").mkdir(parents=True)

        def apt(program: str, *arguments: str) -> str:
            own = (f"-oDir::State::Lists={work}/lists", f"-oDir::Cache={work}", "-oAPT::Sandbox::User=root")
            command, variables = [program, "-q", *own, *arguments], os.environ | {"LC_ALL": "C"}
            done = subprocess.run(
                command, cwd=work, env=variables, capture_output=True, text=True, check=False, timeout=TIMEOUT_S
            )
            if done.returncode:
                pytest.skip(f"apt cannot get the packages of {folder.name}: {done.stderr.strip()}")
            return done.stdout

        apt("apt-get", "update")
        apt("apt-get", "download", *wanted(apt))
        for package in Path(work).glob("*.deb"):
            subprocess.run(["dpkg-deb", "-x", package, folder], check=True, timeout=TIMEOUT_S)
        (folder / "complete").touch()
