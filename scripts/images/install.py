"""Installs the project of the current folder into vLLM's image, and replaces no package of the image.

    python3 scripts/images/install.py EXTRA

The image overrides some requirements of vLLM. If pip were asked for vLLM, pip would "repair" the image's CUDA libraries.
"""

import importlib.util
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

PIP = (sys.executable, "-m", "pip")
TIMEOUT_S = 1800


def main(extra: str) -> None:
    extras = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]["optional-dependencies"]
    wheels = {name: line for name, lines in extras.items() for line in lines if line.startswith("mooncake")}
    if extra not in wheels:
        sys.exit(f"EXTRA = {extra!r}: use one of {', '.join(wheels)}")
    # All wheels of Mooncake have the same files, so a second wheel would overwrite the image's wheel.
    mooncake = [] if importlib.util.find_spec("mooncake") else [wheels[extra]]
    installed = subprocess.check_output([*PIP, "list", "--format=freeze", "--exclude=kvledger"], timeout=TIMEOUT_S)
    with tempfile.NamedTemporaryFile(buffering=0) as constraints:
        constraints.write(installed)
        command = [*PIP, "install", "--no-cache-dir", "--constraint", constraints.name, ".", *mooncake]
        if subprocess.run(command, check=False, timeout=TIMEOUT_S).returncode:
            sys.exit(
                "pip failed. If pip names a constraint, that package of the image does not fit: use another VLLM_IMAGE"
            )


if __name__ == "__main__":
    main(sys.argv[1])
