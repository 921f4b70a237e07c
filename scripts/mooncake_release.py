"""Makes an environment with the wheel for CUDA of a Mooncake release, and prints the shell lines that select it.

    exports=$(python -m scripts.mooncake_release 0.3.14) && eval "$exports"

The wheel for CUDA works over TCP without a GPU if it finds three libraries. PyPI has NVIDIA's runtime, and Debian has libmlx5.
The driver's libcuda is replaced by a library that reports no device. Everything stays under .cache/, so root is not needed.
"""

import argparse
import hashlib
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from filelock import FileLock, Timeout

from scripts import no_driver

CACHE = Path(__file__).resolve().parents[1] / ".cache" / "mooncake"
WHEEL = "mooncake-transfer-engine-cuda13"
RUNTIME = "nvidia-cuda-runtime==13.*"
PROGRAMS = ("gcc", "nm", "apt-get", "dpkg")
TIMEOUT_S = 600
LOCK_TIMEOUT_S = 1800


def search_paths(release: str) -> dict[str, Path]:
    """The folder to put first in each variable. Makes the environment if it is missing or outdated."""
    folder = CACHE / f"{release}-{sys.implementation.cache_tag}"
    packages, libraries, stamp = folder / "packages", folder / "libraries", folder / "stamp"
    sources = Path(__file__).read_bytes() + Path(no_driver.__file__).read_bytes()
    recipe = hashlib.sha256(sources).hexdigest()
    CACHE.mkdir(parents=True, exist_ok=True)
    with FileLock(CACHE / ".lock", timeout=LOCK_TIMEOUT_S):
        if not stamp.exists() or stamp.read_text(encoding="ascii") != recipe:
            print(f"making {folder}: Mooncake {release} without a GPU", file=sys.stderr, flush=True)
            shutil.rmtree(folder, ignore_errors=True)
            _make(release, packages, libraries)
            stamp.write_text(recipe, encoding="ascii")
    return {"PYTHONPATH": packages, "LD_LIBRARY_PATH": libraries}


def _make(release: str, packages: Path, libraries: Path) -> None:
    if missing := [program for program in PROGRAMS if shutil.which(program) is None]:
        sys.exit(f"programs are missing: {', '.join(missing)}; use Debian or Ubuntu, and install the package gcc")
    pip = (sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--only-binary=:all:")
    _run(*pip, "--target", packages, f"{WHEEL}=={release}", RUNTIME)
    libraries.mkdir()
    # kvledger finds the runtime by itself. Other users of Mooncake, such as vLLM's connector, do not.
    shutil.copy(next(packages.rglob("libcudart.so.13")), libraries)
    no_driver.build(packages / "mooncake", libraries)
    with tempfile.TemporaryDirectory() as work:
        add_mlx5(libraries, Path(work))


def add_mlx5(libraries: Path, work: Path) -> None:
    """apt gets package lists of its own, because the system's lists may be missing or outdated."""
    (work / "lists" / "partial").mkdir(parents=True)
    apt = ("apt-get", "-q", "-o", f"Dir::State::Lists={work / 'lists'}", "-o", f"Dir::Cache={work}")
    _run(*apt, "update")
    _run(*apt, "download", "ibverbs-providers", cwd=work)
    _run("dpkg", "-x", *work.glob("*.deb"), work / "unpacked")
    shutil.copy(next((work / "unpacked").rglob("libmlx5.so.1")), libraries)


def _run(*command: str | Path, cwd: Path | None = None) -> str:
    ended = subprocess.run(command, check=False, capture_output=True, text=True, timeout=TIMEOUT_S, cwd=cwd)
    if ended.returncode:
        sys.exit(f"{ended.stderr}this command failed: {shlex.join(map(str, command))}")
    return ended.stdout


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("release", help=f"a release of {WHEEL} on PyPI")
    release = parser.parse_args().release
    if not re.fullmatch(r"\d+(\.\w+)+", release):
        parser.error(f"release = {release!r}: use a version such as 0.3.14")
    try:
        paths = search_paths(release)
    except Timeout as error:
        sys.exit(f"another process has held {error.lock_file} for {LOCK_TIMEOUT_S} s; end that process, or try again")
    for variable, folder in paths.items():
        # An empty entry at the end would add the current folder.
        print(f'export {variable}={shlex.quote(str(folder))}"${{{variable}:+:${variable}}}"')


if __name__ == "__main__":
    main()
