"""Builds the stand-in for the CUDA driver, and reads and sets its variables."""

import ctypes
import shutil
import subprocess
from pathlib import Path

from scripts.mooncake_release import CACHE
from tests.support.limits import HANG_S
from tests.support.programs import missing

HEADERS = [*CACHE.glob("*/packages/nvidia/cu13/include/cuda.h"), *Path("/usr/local").glob("cuda-13*/include/cuda.h")]


class Driver:
    def __init__(self, folder: Path, **variables: int) -> None:
        if shutil.which("gcc") is None:
            missing("the stand-in for the CUDA driver needs gcc")
        self.path, source = str(folder / "driver.so"), Path(__file__).with_suffix(".c")
        include = [f"-I{header.parent}" for header in HEADERS]
        subprocess.run(
            ["gcc", "-shared", "-fPIC", "-Werror", *include, "-o", self.path, source], check=True, timeout=HANG_S
        )
        for name, value in variables.items():
            self[name].value = value

    def __getitem__(self, name: str) -> ctypes.c_int:
        return ctypes.c_int.in_dll(ctypes.CDLL(self.path), name)
