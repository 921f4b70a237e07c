"""Turns PyPI's build of PyTorch into a build for CPU. scripts/setup.sh calls it if no index offers PyTorch's own build for CPU.

    .venv/bin/python scripts/torch_without_cuda.py      for a new installation of torch; needs g++ and nm

PyPI's build has all kernels for CPU. But its kernels for CUDA need 3 GB of NVIDIA's libraries, and 150 MB of memory in each
process. They would also take the place of the simulated device of tests/support/cuda. So stand-ins replace their libraries.
"""

import importlib.metadata
import re
import subprocess
from pathlib import Path

KEPT = ("libtorch_python.so", "libtorch_cpu.so", "libtorch.so", "libshm.so")
KERNELS = "libtorch_cuda.so"
REMOVED = ("libtorch_nvshmem.so", "libtorch_cuda_linalg.so", "libcaffe2_nvrtc.so")
NVIDIAS = {"libcudnn.so.9": "cudnn", "libcufile.so.0": "cuFile", "libnccl.so.2": "nccl"}
"""Libraries that the kept ones link, each with the prefix of its functions."""
HEAD = """\
#include <c10/util/intrusive_ptr.h>
#include <cstdio>
#include <cstdlib>
struct Counted : c10::intrusive_ptr_target {};
extern "C" const void *_ZTVN10__cxxabiv117__class_type_infoE[];
"""
CALLED_AT_IMPORT = {
    "_ZN4c10d15get_gil_checkerEv": "void *{}() {{ static void *callback; return &callback; }}",
    "_ZN4c10d16ProcessGroupNCCL7OptionsC1Eb": "void {}(void *self) {{ new (self) Counted; }}",  # a default argument
}
TIMEOUT_S = 300


def symbols(which: str, *libraries: Path) -> set[str]:
    listed = subprocess.check_output(["nm", "-D", "--just-symbols", which, *libraries], text=True, timeout=TIMEOUT_S)
    return {line.partition("@")[0] for line in listed.splitlines()}


def definition(name: str) -> str:
    """C++ for one symbol. A function ends the process with its name, because no result would be right."""
    if name in CALLED_AT_IMPORT:
        return CALLED_AT_IMPORT[name].format(name)
    if name.startswith("_ZTI"):  # the bindings read the names of the classes
        return f'const void *{name}[] = {{_ZTVN10__cxxabiv117__class_type_infoE + 2, "{name.removeprefix("_ZTI")}"}};'
    if name.startswith("_ZTV"):
        return f"const void *{name}[256];"
    return f'void {name}() {{ fputs("this PyTorch has no CUDA, but {name} was called\\n", stderr); abort(); }}'


def stand_in(library: Path, names: set[str]) -> None:
    new, folder = library.with_name("new.so"), library.parent
    source = "\n".join([HEAD, 'extern "C" {', *map(definition, sorted(names)), "}"])
    build = ["g++", "-std=c++20", "-shared", "-fPIC", f"-I{folder.parent / 'include'}", "-o", str(new), "-xc++", "-"]
    link = [f"-L{folder}", "-lc10", f"-Wl,-rpath,$ORIGIN,-soname,{library.name},--default-symver"]
    subprocess.run([*build, *link], input=source, text=True, check=True, timeout=TIMEOUT_S)
    new.replace(library)  # never in place: the old file may be a hard link into an installer's cache


def main() -> None:
    package = Path(str(importlib.metadata.distribution("torch").locate_file("torch")))
    folder, version = package / "lib", package / "version.py"
    wanted = symbols("--undefined-only", *(folder / name for name in KEPT))
    stand_in(folder / KERNELS, wanted & symbols("--defined-only", *(folder / name for name in (KERNELS, *REMOVED))))
    for library, prefix in NVIDIAS.items():
        stand_in(folder / library, {name for name in wanted if name.startswith(prefix)})
    for library in REMOVED:
        (folder / library).unlink()
    text = re.sub(r"\+cu\d+", "", re.sub(r"(?m)^(cuda\b.* = ).*", r"\1None", version.read_text(encoding="utf-8")))
    version.unlink()
    version.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
