"""Prints constraints.txt for the packages of this environment. `./dev setup --upgrade` calls it."""

import importlib.metadata
import re
from pathlib import Path

from packaging.utils import canonicalize_name

HEADER = """\
# The versions that `./dev setup` and CI install, so that a new release of a dependency cannot change a result.
# A user's `pip install` does not read this file. `./dev setup --upgrade` writes it."""
CHOSEN_ELSEWHERE = {
    *("kvledger", "kvledger-conformance", "pip", "setuptools", "uv"),
    *("torch", "nvidia-cuda-cupti", "nvidia-cuda-runtime"),
}
"""By scripts/setup.sh, or by the version of Python."""


def main() -> None:
    project = (Path(__file__).resolve().parents[1] / "pyproject.toml").read_text("utf-8")
    left_out = CHOSEN_ELSEWHERE | {canonicalize_name(name) for name in re.findall(r'"([\w.-]+)==', project)}
    installed = {canonicalize_name(one.name): one.version for one in importlib.metadata.distributions()}
    print(HEADER, *(f"{name}=={installed[name]}" for name in sorted(installed) if name not in left_out), sep="\n")


if __name__ == "__main__":
    main()
