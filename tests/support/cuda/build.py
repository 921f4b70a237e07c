"""Builds the native libraries of the simulated device, and prints their folder. Select Mooncake's wheel for CUDA first."""

import hashlib
import importlib.metadata
import importlib.util
import re
import subprocess
import sys
from pathlib import Path

from filelock import FileLock

HERE = Path(__file__).resolve().parent
CACHE = HERE.parents[2] / ".cache" / "simulated-cuda"
RUNTIME, DRIVER, TENSORS = "libcudart.so.13", "libcuda.so.1", "libsimulated_tensors.so"
NOT_SUPPORTED = 801
TIMEOUT_S = 600


def libraries() -> Path:
    """The folder to put first in LD_LIBRARY_PATH. Builds the libraries if they are missing or outdated."""
    sources = b"".join((HERE / name).read_bytes() for name in ("build.py", "runtime.c", "tensors.cpp"))
    packages = f"{importlib.metadata.version('torch')} {_package('torch')} {_package('mooncake')}"
    folder = CACHE / hashlib.sha256(sources + packages.encode()).hexdigest()[:16]
    folder.mkdir(parents=True, exist_ok=True)
    with FileLock(folder / "lock", timeout=TIMEOUT_S):
        if not (folder / "built").exists():
            print(f"building the simulated CUDA device in {folder}", file=sys.stderr, flush=True)
            _build(folder)
            (folder / "built").touch()
    return folder


def _build(folder: Path) -> None:
    def run(*command: str | Path) -> str:
        return subprocess.check_output(command, cwd=folder, text=True, timeout=TIMEOUT_S)

    # The loader wants every function that Mooncake links, also if Mooncake never calls the function.
    # The same holds for a PyTorch that scripts/torch_without_cuda.py has converted.
    torch = _package("torch")
    linked = run("nm", "-D", "--undefined-only", *_package("mooncake").rglob("*.so"), *torch.glob("lib/*.so"))
    names = sorted(set(re.findall(r"\bU ((?:cu|cuda|__cuda)[A-Z]\w+)", linked)))
    body = f"simulated_needs_context(); return {NOT_SUPPORTED};"
    others = (f"__attribute__((weak)) int {name}(void) {{ {body} }}\n" for name in names)
    (folder / "others.c").write_text("void simulated_needs_context(void);\n" + "".join(others))
    (folder / "versions").write_text(f"{RUNTIME} {{ global: *; }};")
    link = f"-Wl,-soname,{RUNTIME},--version-script=versions"
    run("gcc", "-shared", "-fPIC", link, "-o", RUNTIME, HERE / "runtime.c", "others.c")
    (folder / DRIVER).unlink(missing_ok=True)
    (folder / DRIVER).symlink_to(RUNTIME)
    with_torch = (f"-I{torch / 'include'}", f"-L{torch / 'lib'}", "-lc10", "-ltorch_cpu")
    run("g++", "-std=c++20", "-shared", "-fPIC", "-o", TENSORS, HERE / "tensors.cpp", RUNTIME, *with_torch)


def _package(name: str) -> Path:
    spec = importlib.util.find_spec(name)
    if spec is None or not spec.submodule_search_locations:
        sys.exit(f"the package {name} is missing; run ./dev setup")
    return Path(spec.submodule_search_locations[0])


if __name__ == "__main__":
    print(libraries())
