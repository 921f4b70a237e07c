"""Installs Triton and the emulated platform into a folder that only the engines of these tests import.

Triton stays out of the environments, because vLLM's CPU runner would use it. `python -m
tests.real.runner.emulated.install` installs it.
"""

import shutil
import subprocess
import sys
from pathlib import Path

from harness.lock import only_one
from scripts.selection import ROOT

TRITON = "3.8.0"
FOLDER = ROOT / ".cache" / f"triton-{TRITON}-{sys.implementation.cache_tag}"
PLUGIN = "emulated_gpu"
INSTALL_TIMEOUT_S = 600
TRITON_ATTENTION = "TEST_TRITON_ATTENTION"
"""With this variable, the interpreter also runs the kernels of attention."""
VARIABLES = {
    "VLLM_PLUGINS": f"{PLUGIN},kvledger",  # not the platform of the CPU runner
    "TRITON_INTERPRET": "1",
    "CUDA_VISIBLE_DEVICES": "",  # vLLM then accepts a Triton without a driver
    "VLLM_TRITON_FORCE_FIRST_CONFIG": "1",  # tuning needs a device
    "VLLM_DISABLE_SHARED_EXPERTS_STREAM": "1",
}


def install() -> Path:
    """Returns the folder. The first call takes about 20 seconds, and 0.9 GB."""
    description = FOLDER / f"{PLUGIN}-1.dist-info"
    entry_points = description / "entry_points.txt"
    plugin = f"[vllm.platform_plugins]\n{PLUGIN} = tests.real.runner.emulated:platform\n"
    FOLDER.parent.mkdir(exist_ok=True)
    with only_one(FOLDER.parent / "triton.lock"):
        if not entry_points.exists() or entry_points.read_text() != plugin:
            print(f"installing Triton {TRITON} into {FOLDER}", file=sys.stderr, flush=True)
            shutil.rmtree(FOLDER, ignore_errors=True)
            pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "install", "-q", "--no-deps"]
            subprocess.run(
                [*pip, "--no-compile", "-t", FOLDER, f"triton=={TRITON}"], check=True, timeout=INSTALL_TIMEOUT_S
            )
            description.mkdir()
            (description / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {PLUGIN}\nVersion: 1\n")
            entry_points.write_text(plugin)
    return FOLDER


if __name__ == "__main__":
    print(install())
