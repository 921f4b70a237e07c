"""Builds a libcuda.so.1 that reports no device. With this library, Mooncake's wheel for CUDA loads on a host without a GPU.

python3 scripts/no_driver.py FOLDER     for the installed Mooncake; needs gcc and nm
"""

import importlib
import re
import subprocess
import sys
from pathlib import Path

NO_DEVICE = 100  # CUDA_ERROR_NO_DEVICE
TIMEOUT_S = 120


def build(package: Path, folder: Path) -> None:
    """Put the library into the folder, with every function of the driver that the package calls."""
    wanted = subprocess.check_output(
        ["nm", "-D", "--undefined-only", *package.rglob("*.so")], text=True, timeout=TIMEOUT_S
    )
    names = sorted(set(re.findall(r"\bU (cu[A-Z]\w+)", wanted)))
    source = "".join(f"int {name}(void) {{ return {NO_DEVICE}; }}\n" for name in names)
    folder.mkdir(exist_ok=True)
    gcc = ["gcc", "-shared", "-fPIC", "-nostdlib", "-Wl,-soname,libcuda.so.1", "-o", "libcuda.so.1", "-xc", "-"]
    subprocess.run(gcc, input=source, text=True, cwd=folder, check=True, timeout=TIMEOUT_S)


if __name__ == "__main__":
    build(Path(importlib.import_module("mooncake").__path__[0]), Path(sys.argv[1]))
