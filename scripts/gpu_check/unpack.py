"""Unpacks a pack without pip, and makes the environment in which a part finds its content."""

import contextlib
import importlib
import json
import os
import sys
import tarfile
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MANIFEST, NATIVE = "pack.json", "native.tar.gz"
BUILDS = PLAIN, CUDA = "non-cuda", "cuda13"


def unpack(pack: Path, work: Path) -> None:
    """A folder that has only wheels works, too. If a wheel was deleted from a pack, the machine's own package is used."""
    wheels = sorted(pack.glob("*.whl"))
    if not wheels:
        sys.exit(f"--wheels {pack}: the folder has no wheels; fill it with --pack")
    if (pack / MANIFEST).exists():
        manifest = json.loads((pack / MANIFEST).read_bytes())
        wanted, here = manifest["python"], "{}.{}".format(*sys.version_info)
        if "".join(wanted.split(".")[:2]) != here.replace(".", ""):  # pip takes 3.12, 3.12.1 and 312
            sys.exit(f"the pack is for Python {wanted}, and this is {here}; set PYTHON, or use --pack DIR {here}")
        wheels = [wheel for wheel in wheels if wheel.name in manifest["wheels"]]
        with tarfile.open(pack / NATIVE) as native:
            native.extractall(work, filter="data")
        keep_pythons_libraries(work / "libraries")
    for wheel in wheels:
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(work / "site")


def loaded_libraries(pid: int) -> set[Path]:
    lines = Path(f"/proc/{pid}/maps").read_text("utf-8").splitlines()
    return {Path(line.split(maxsplit=5)[5]) for line in lines if ".so" in line}


def keep_pythons_libraries(libraries: Path) -> None:
    """Python may need a newer OpenSSL, zlib or libffi than the pack has, so Python's own libraries win."""
    for module in ("ssl", "zlib", "ctypes"):
        with contextlib.suppress(ImportError):
            importlib.import_module(module)
    for own in loaded_libraries(os.getpid()):
        for packed in list(libraries.iterdir()):
            if f"{own.name}.".startswith(f"{packed.name}."):
                packed.unlink()
                packed.symlink_to(own)


def environment(work: Path, build: str) -> dict[str, str]:
    """The environment for a part that uses this build of Mooncake. Without a pack, the part gets the installed build."""
    first = {"PYTHONPATH": [ROOT / "impl", ROOT, work / build, work / "site"], "LD_LIBRARY_PATH": [work / "libraries"]}
    made = {**os.environ, "TMPDIR": str(work)}  # a part that is killed cannot remove its files
    for name, folders in first.items():
        made[name] = os.pathsep.join(filter(None, [*map(str, folders), os.environ.get(name)]))
    return made
