"""Which tests run when: what each folder of `tests/` means, the tested releases, the seed, and what a change consists of."""

import os
import subprocess
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent

VLLM = ("0.32.0", "0.33.0", "0.34.0", "0.35.0", "0.36.0")
"""The tested releases, oldest first. The oldest is in .venv."""
MOONCAKE = "0.3.14"
"""The newest release with a build for CUDA. .venv has a later one."""
OLDEST_MOONCAKE = "0.3.13.post1"
PREVIOUS = "71efb5e8"
"""The commit of kvledger's previous release."""
SEED_VARIABLE = "TEST_SEED"


@dataclass(frozen=True)
class Folder:
    """What holds for all tests in a folder. A file or a single test says the same with markers of these names."""

    markers: tuple[str, ...] = ()
    covers: tuple[str, ...] = ()
    """If one of these paths has changed, `./dev test --changed` runs the tests, even the long ones."""
    uses: tuple[str, ...] = ()
    """The same, for the short tests alone."""


_PRODUCT_AND_RIGS = ("impl/", "harness/", "tests/support/", "tests/formal/twins/")
_MODEL_AND_TLC = ("spec/", "conformance/model/", "conformance/tla/")
_CACHE_SHAPES = ("impl/kvledger/cache/", "tests/simulated/published/", "tests/simulated/generated/")
FOLDERS = {
    "unit": Folder(("quick",), uses=(*_PRODUCT_AND_RIGS, "tests/unit/", "pyproject.toml")),
    "unit/cache": Folder(("vllm_interface",)),
    "unit/identity": Folder(covers=("impl/kvledger/identity/",)),
    "unit/protocol": Folder(("no_second_run",)),
    "unit/vllm_glue": Folder(("vllm_interface", "vllm_contract")),
    "integration": Folder(("integration",), uses=(*_PRODUCT_AND_RIGS, "tests/integration/conftest.py")),
    "conformance": Folder(covers=("conformance/kvledger_conformance/",), uses=("tests/conformance/",)),
    "formal/model": Folder(covers=_MODEL_AND_TLC, uses=("impl/", "tests/formal/twins/", "docs/internals/protocol.md")),
    "formal/proof": Folder(("long", "no_second_run"), covers=(*_MODEL_AND_TLC, "conformance/proof/")),
    "formal/event_traces": Folder(("long",), covers=("spec/", "conformance/event_traces/")),
    "formal/refinement": Folder(
        ("no_second_run",),
        covers=("spec/", "conformance/refinement/", "impl/kvledger/protocol/"),
        uses=("conformance/tla/", "harness/", "tests/formal/twins/"),
    ),
    "formal/schedules": Folder(
        ("no_second_run",), covers=("impl/kvledger/protocol/", "impl/kvledger/worker/", "tests/formal/schedules/")
    ),
    "simulated": Folder(("published",)),
    "simulated/differential": Folder(
        covers=(
            "impl/kvledger/scheduler/",
            "tests/simulated/differential/",
            "bench/engine.py",
            "bench/fleets/",
            "bench/simulated/",
        )
    ),
    "simulated/generated": Folder(covers=_CACHE_SHAPES),
    "simulated/published": Folder(("long",), covers=_CACHE_SHAPES),
    "real/e2e": Folder(("long", "e2e")),
    "real/gpu": Folder(
        ("gpu", "no_second_run"),
        covers=(
            "impl/kvledger/identity/tensor_digest.py",
            "impl/kvledger/mooncake/linked_calls.py",
            "impl/kvledger/mooncake/own_gpu.py",
            "impl/kvledger/worker/memory/",
            "impl/kvledger/worker/selftest.py",
            "tests/real/gpu/",
            "tests/support/cuda/",
        ),
    ),
    "real/runner": Folder(
        covers=("tests/real/runner/",),
        uses=(
            "impl/kvledger/scheduler/early_loads.py",
            "impl/kvledger/worker/",
            "conformance/kvledger_conformance/engine/hooks.py",
            "harness/async_engine.py",
        ),
    ),
    "tools": Folder(
        uses=(
            "bench/",
            "demo/",
            "deploy/",
            "harness/",
            "scripts/",
            "dev",
            "Dockerfile",
            "tests/conftest.py",
            "tests/support/plugins/",
        )
    ),
}
"""The folders below `tests/` that say something. A folder also has what its parent has."""


def folder_of(path: str) -> Folder:
    """What holds for a file or a folder, given by its path from the project's root."""
    around = [folder for name, folder in FOLDERS.items() if path.startswith(f"tests/{name}/")]
    return Folder(
        markers=tuple(marker for folder in around for marker in folder.markers),
        covers=tuple(start for folder in around for start in folder.covers),
        uses=tuple(start for folder in around for start in folder.uses),
    )


def touches(changed: Collection[str], paths: Iterable[str]) -> bool:
    """Whether a changed file is one of these paths, or lies below one of them."""
    starts = tuple(paths)
    return any(file.startswith(starts) for file in changed)


def seed() -> int:
    """Of all generated tests and simulations: 0, unless a nightly run has drawn a seed or somebody repeats a failure."""
    text = os.environ.get(SEED_VARIABLE) or "0"
    if not (text.isascii() and text.isdigit()):
        raise SystemExit(f"error: {SEED_VARIABLE}={text} is no seed; give a whole number from 0 on, or unset it")
    return int(text)


def commit(root: Path = ROOT) -> str:
    """The checked-out commit. `-dirty` follows if a file differs from it, or if there is no repository."""
    try:
        return _git(root, "rev-parse", "HEAD")[0] + ("-dirty" if _git(root, "status", "--porcelain") else "")
    except (OSError, subprocess.SubprocessError):
        return "unknown-dirty"


def default_base(root: Path = ROOT) -> str:
    """The commit that a change is compared with: the last pushed commit, else the last commit or its parent."""
    pushed = _git(root, "merge-base", "HEAD", "@{upstream}", check=False)
    if pushed:
        return pushed[0]
    return "HEAD" if changed_files("HEAD", root) else "HEAD~1"


def changed_files(base: str, root: Path = ROOT) -> frozenset[str]:
    """The files that differ from a commit, committed or not.

    Raises:
        SystemExit: git does not know the commit.
    """
    try:
        changed = _git(root, "diff", "--name-only", "--no-renames", "--end-of-options", base, "--")
        new = _git(root, "ls-files", "--others", "--exclude-standard")
    except (OSError, subprocess.SubprocessError) as error:
        raise SystemExit(
            f"error: --changed {base}: git finds no such commit in {root}; name a commit or a branch, such as HEAD~3"
        ) from error
    return frozenset(changed + new)


def _git(root: Path, *arguments: str, check: bool = True) -> list[str]:
    command = ["git", "-C", str(root), "-c", "core.quotePath=off", *arguments]
    return subprocess.run(command, check=check, capture_output=True, text=True, timeout=60).stdout.splitlines()
