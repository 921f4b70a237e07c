"""Packs all that the check needs beside Python and torch. Needs x86-64 Debian or Ubuntu, pip and a network."""

import argparse
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path

from scripts.gpu_check.unpack import BUILDS, MANIFEST, NATIVE, ROOT
from scripts.mooncake_release import add_mlx5
from scripts.selection import OLDEST_MOONCAKE

TIMEOUT_S = 600
PINNED = ("pytest", "pytest-timeout")
FOR_PYTEST = ("iniconfig", "packaging", "pluggy", "pygments")
FOR_A_RANK = ("cffi", "cryptography", "llvmlite", "msgspec", "numpy", "psutil", "pycparser", "xxhash", "zstandard")
SOURCES = ("impl/kvledger", "scripts", "tests", "harness", "bench")
STORE_FILES = re.compile(
    r"\.py$|/METADATA$|LICENSE|\.libs/.|/(store\.so|libasio\.so|libetcd_wrapper\.so|mooncake_master)$"
)
"""What the store needs of a Mooncake wheel."""
UNUSED = re.compile(r"^numpy/.*/tests/|^zstandard/_cffi\.|\.pyi$")
"""Files of the other wheels that a run never reads."""
NOT_PACKED = re.compile(r"lib(c|m|dl|rt|pthread|resolv|gcc_s|stdc\+\+|cuda|cudart)\.so")
"""These libraries must fit the other machine's loader, torch and driver."""


def pinned(package: str) -> str:
    return str(re.findall(rf'"{package}==([^"]+)', (ROOT / "pyproject.toml").read_text("utf-8"))[0])


def download(folder: Path, python: str, *requirements: str) -> None:
    pip = [sys.executable, "-m", "pip", "download", "-q", "--no-deps", "--only-binary=:all:", "-d", str(folder)]
    target = [f"--python-version={python}", "--platform=manylinux_2_28_x86_64", "--platform=manylinux2014_x86_64"]
    if subprocess.run([*pip, *target, *requirements], check=False, timeout=TIMEOUT_S).returncode:
        sys.exit(f"pip found no {', '.join(requirements)} for Python {python}; check the version and the network")


def remove_unused(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as whole:
        kept = [(member, whole.read(member)) for member in whole.infolist() if not UNUSED.search(member.filename)]
    with zipfile.ZipFile(wheel, "w") as smaller:
        for member, content in kept:
            smaller.writestr(member, content)


def add_project(pack: Path) -> None:
    sources = [path for folder in SOURCES for kind in ("*.py", "*.c") for path in (ROOT / folder).rglob(kind)]
    with zipfile.ZipFile(pack / "project.zip", "w", zipfile.ZIP_DEFLATED, strict_timestamps=False) as archive:
        for path in [*sources, ROOT / "pyproject.toml", ROOT / "LICENSE", ROOT / "NOTICE"]:
            archive.write(path, path.relative_to(ROOT))
        # Without this file, an installed package that is also called "scripts" would win.
        archive.writestr(str(Path("scripts", "__init__.py")), "")
    shutil.copy(ROOT / "scripts/gpu-check.sh", pack)


def add_native(pack: Path, python: str, work: Path) -> None:
    """Both builds of Mooncake, and the system libraries that they link."""
    native, release = work / "native", OLDEST_MOONCAKE  # no later release has both builds
    libraries = native / "libraries"
    libraries.mkdir(parents=True)
    add_mlx5(libraries, work)
    for build in BUILDS:
        download(work / build, python, f"mooncake-transfer-engine-{build}=={release}")
        with zipfile.ZipFile(next((work / build).glob("*.whl"))) as wheel:
            wheel.extractall(native / build, [name for name in wheel.namelist() if STORE_FILES.search(name)])
        for binary in ("store.so", "mooncake_master"):
            copy_libraries(native / build / "mooncake" / binary, libraries)
    link_duplicates(native)
    with tarfile.open(pack / NATIVE, "w:gz", compresslevel=6) as archive:
        archive.add(native, ".")


def copy_libraries(binary: Path, libraries: Path) -> None:
    environment = {**os.environ, "LD_LIBRARY_PATH": str(libraries), "LC_ALL": "C"}
    binary.chmod(0o755)
    listed = subprocess.check_output(["ldd", binary], env=environment, text=True, timeout=TIMEOUT_S)
    for name, path in re.findall(r"(\S+) => (.+?)(?: \(0x\w+\))?$", listed, re.MULTILINE):
        if NOT_PACKED.match(name) or Path(path).is_relative_to(libraries.parent):
            continue
        if path == "not found":
            sys.exit(f"this machine lacks {name}; run: sudo apt-get install libibverbs1 libnuma1 libcurl4")
        shutil.copy(path, libraries / name)


def link_duplicates(folder: Path) -> None:
    """The builds share most of their bytes, and tar stores linked files once."""
    seen: dict[bytes, Path] = {}
    for path in sorted(filter(Path.is_file, folder.rglob("*"))):
        first = seen.setdefault(hashlib.sha256(path.read_bytes()).digest(), path)
        if first != path:
            path.unlink()
            path.hardlink_to(first)


def deliver(pack: Path, folder: Path) -> int:
    """Copy the pack into the folder and return its bytes."""
    if (folder / MANIFEST).exists():
        older = json.loads((folder / MANIFEST).read_bytes())["wheels"]
        for wheel in folder.glob("*.whl"):
            if wheel.name in older:
                wheel.unlink()
    shutil.copytree(pack, folder, dirs_exist_ok=True)
    return sum(path.stat().st_size for path in pack.iterdir())


def main() -> None:
    parser = argparse.ArgumentParser(prog="gpu-check.sh --pack", description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("python", nargs="?", default="3.12", help="Python version of the other machine")
    options = parser.parse_args()
    if missing := [program for program in ("ldd", "apt-get", "dpkg") if shutil.which(program) is None]:
        sys.exit(f"programs are missing: {', '.join(missing)}; pack on Debian or Ubuntu")
    with tempfile.TemporaryDirectory() as work:
        pack = Path(work, "pack")
        download(pack, options.python, *FOR_PYTEST, *FOR_A_RANK, *(f"{name}=={pinned(name)}" for name in PINNED))
        for wheel in pack.glob("*.whl"):
            remove_unused(wheel)
        add_project(pack)
        add_native(pack, options.python, Path(work))
        manifest = {"python": options.python, "wheels": sorted(path.name for path in pack.glob("*.whl"))}
        (pack / MANIFEST).write_text(json.dumps(manifest), "utf-8")
        size = deliver(pack, options.folder)
    print(f"{options.folder.resolve()}: {size / 2**20:.1f} MiB. Copy the folder, and run in it: bash gpu-check.sh")


if __name__ == "__main__":
    main()
