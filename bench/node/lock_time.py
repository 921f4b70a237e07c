"""Builds and reads `lock_time.c`."""

import ctypes
import shutil
import subprocess
import sysconfig
from pathlib import Path

NEEDS = "gcc and Python's headers"


def build(folder: Path) -> dict[str, str]:
    """The variables for a process that shall measure its lock. Empty if this host lacks what `NEEDS` names."""
    headers = Path(sysconfig.get_path("include"))
    if not shutil.which("gcc") or not (headers / "Python.h").exists():
        return {}
    source, library = str(Path(__file__).with_suffix(".c")), str(folder / "lock_time.so")
    subprocess.run(["gcc", "-O2", "-shared", "-fPIC", f"-I{headers}", source, "-o", library], check=True, timeout=120)
    return {"LD_PRELOAD": library}


def held_us() -> float | None:
    """How long other threads than the main thread have held the lock so far. None if this process does not measure that."""
    try:
        return ctypes.c_long.in_dll(ctypes.CDLL(None), "held_ns").value / 1e3
    except ValueError:
        return None
