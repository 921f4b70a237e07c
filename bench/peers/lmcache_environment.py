"""An environment for LMCache. It lies in `.cache`, and only reads the packages of the running interpreter."""

import subprocess
import sys
import sysconfig
from collections.abc import Callable
from pathlib import Path

from harness.lock import only_one

RELEASE = "0.5.7.post1"
PACKAGES = (
    f"lmcache=={RELEASE}",
    "aiofile==3.12.3",
    "aiofiles==25.1.0",
    "awscrt==0.38.3",
    "caio==1.0.0",
    "nvtx==0.2.17",
    "redis==8.2.1",
    "opentelemetry-exporter-prometheus==0.67b1",
)
"""LMCache, and what it imports beyond vLLM's packages. Its declared dependencies would bring CUDA."""
FOLDER = Path(__file__).resolve().parents[2] / ".cache" / "peers" / "lmcache"
INSTALL_TIMEOUT_S = 600


def programs(say: Callable[[str], None]) -> Path:
    """The folder with `python` and `lmcache`. Installs the environment if it is missing or outdated."""
    base = sysconfig.get_path("purelib")
    recipe = "\n".join([base, *PACKAGES])
    stamp = FOLDER / "recipe"
    FOLDER.parent.mkdir(parents=True, exist_ok=True)
    with only_one(FOLDER.with_suffix(".lock")):
        if not stamp.exists() or stamp.read_text() != recipe:
            say(f"  installing LMCache {RELEASE} in {FOLDER} (once)")
            _install(base)
            stamp.write_text(recipe)
    return FOLDER / "bin"


def _install(base: str) -> None:
    _run(sys.executable, "-m", "venv", "--clear", "--without-pip", FOLDER)
    packages = next(FOLDER.glob("lib/python*/site-packages"))
    (packages / "base.pth").write_text(f"import site; site.addsitedir({base!r})\n")
    _run(FOLDER / "bin" / "python", "-m", "pip", "install", "--no-deps", "--ignore-installed", *PACKAGES)


def _run(*command: str | Path) -> None:
    ended = subprocess.run(command, check=False, capture_output=True, text=True, timeout=INSTALL_TIMEOUT_S)
    if ended.returncode:
        raise RuntimeError(f"LMCache could not be installed; --only leaves it out:\n{ended.stderr}")
