"""The Mooncake that is installed: which wheel, whether it loads and is new enough, and what it was not built with.

What may live here: questions about the package, with the remedy where an answer is no. No store, no address.
"""

import ctypes
import importlib
import importlib.metadata
import importlib.util
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from kvledger.errors import ConfigError, SetupError, StoreError
from kvledger.settings.releases import MOONCAKE, check_mooncake, text

# Every wheel of Mooncake; a build from source has the first name. All bring the same package, so only one can be used.
_ANY_BUILD = "mooncake-transfer-engine"
_DISTRIBUTIONS = (
    _ANY_BUILD,  # on PyPI: CUDA 12
    "mooncake-transfer-engine-cuda13",
    "mooncake-transfer-engine-non-cuda",
    "mooncake-transfer-engine-efa",
    "mooncake-transfer-engine-efa-cuda13",
    "mooncake-transfer-engine-efa-non-cuda",
    "mooncake-transfer-engine-rocm",
    "mooncake-transfer-engine-musa",
    "mooncake-transfer-engine-npu",
)
_CUDA_DISTRIBUTIONS = {"12": "mooncake-transfer-engine", "13": "mooncake-transfer-engine-cuda13"}
NON_CUDA = "mooncake-transfer-engine-non-cuda"
# As of Mooncake 0.3.15, PyPI has these flavours up to Python 3.13, and the others up to 3.14.
_ENDING_AT_3_13 = {"efa", "musa"}
# Protocols that have wheels of their own; elsewhere Mooncake takes another one, or needs 22 s to say no.
_FLAVOUR_OF_PROTOCOL = {"efa": "efa", "ascend": "npu", "hip": "rocm", "musa": "musa"}
# What the wheels link and do not bring, and the Debian packages that have it. Only those for CUDA want libmlx5.
_SYSTEM_LIBRARIES = {
    "libibverbs.so": "libibverbs1",
    "libmlx5.so": "ibverbs-providers",
    "libnuma.so": "libnuma1",
    "libcurl.so": "libcurl4",
}
_BACKEND = "MOONCAKE_STORE_BACKEND"
_NEEDED_METHODS = (
    "setup",
    "close",
    "register_buffer",
    "unregister_buffer",
    "batch_is_exist",
    "batch_put_from",
    "batch_put_from_multi_buffers",
    "batch_get_into",
    "batch_get_into_multi_buffers",
    "get_into_ranges",
    "remove_by_regex",
    "health_check",
)


def import_store(load: Callable[[str], Any] = importlib.import_module) -> Any:
    """The module `mooncake.store`, if it is installed, loads, and is new enough.

    Raises:
        SetupError: the environment chooses an implementation of it that lacks what kvledger needs.
        StoreError: with the remedy.
    """
    if (backend := os.environ.get(_BACKEND, "cpp")) != "cpp":
        raise SetupError(
            _BACKEND, backend, "kvledger needs Mooncake's C++ store; unset it, or set it to 'cpp'", "environment"
        )
    try:
        module = _load(load)
    except ImportError as error:
        raise StoreError("import", None, _import_remedy(str(error))) from error
    version = installed_version()
    check_mooncake(version)
    missing = [method for method in _NEEDED_METHODS if not hasattr(module.MooncakeDistributedStore, method)]
    if missing:
        wanted = f"install mooncake-transfer-engine >= {text(MOONCAKE[0])}"
        raise StoreError("import", None, f"Mooncake {version} lacks {', '.join(missing)}; {wanted}")
    return module


def _load(load: Callable[[str], Any]) -> Any:
    try:
        return load("mooncake.store")
    except ImportError as error:
        runtime = _cuda_runtime_of_pip(str(error))
        if runtime is None:
            raise
    ctypes.CDLL(os.fspath(runtime))
    return load("mooncake.store")


def _cuda_runtime_of_pip(message: str) -> Path | None:
    """The CUDA runtime that an import did not find, if a package of NVIDIA's has brought it.

    PyTorch knows where that lies, Mooncake does not, and some of our processes do without PyTorch.
    """
    wanted, nvidia = re.search(r"libcudart\.so\.\d+", message), importlib.util.find_spec("nvidia")
    if wanted is None or nvidia is None:
        return None
    folders = nvidia.submodule_search_locations or ()
    return next((path for folder in folders for path in Path(folder).glob(f"*/lib/{wanted[0]}")), None)


def master_binary() -> Path:
    """The executable `mooncake_master` inside the installed package (its console script would need a second Python).

    It lies beside `mooncake/__init__.py` in every release; `mooncake.store` was a file there and is a folder since 0.3.14.
    """
    import_store()
    package = Path(importlib.import_module("mooncake").__path__[0])
    binary = package / "mooncake_master"
    if not binary.is_file():
        raise StoreError(
            "local store", None, f"{package} has no mooncake_master; reinstall the package {_ANY_BUILD} (any build)"
        )
    if not os.access(binary, os.X_OK):
        try:
            binary.chmod(binary.stat().st_mode | 0o111)
        except OSError as error:
            raise StoreError("local store", None, f"{binary} is not executable; run chmod +x {binary}") from error
    return binary


def has_wheel(distribution: str) -> bool:
    """Whether this Python can install the distribution. A remedy must not name another one."""
    return sys.version_info[:2] <= _last_python(distribution)


def _last_python(distribution: str) -> tuple[int, int]:
    return (3, 13) if _ENDING_AT_3_13 & set(distribution.split("-")) else (3, 14)


def _to_install(*distributions: str) -> str:
    """These alternatives for a remedy, with the Python that they need if ours has none of them."""
    if available := [name for name in distributions if has_wheel(name)]:
        return " or ".join(available)
    last = min(map(_last_python, distributions))
    python = f"Python {text(last)} (there is no such wheel for Python {text(sys.version_info[:2])})"
    return f"{' or '.join(distributions)} in an environment with {python}"


def _import_remedy(message: str) -> str:
    wanted = text(MOONCAKE[0])
    if any(library in message for library in _SYSTEM_LIBRARIES):
        return (
            "Mooncake needs system libraries, also for TCP; on Debian and Ubuntu: "
            f"sudo apt-get install {' '.join(_SYSTEM_LIBRARIES.values())} ({message})"
        )
    if cuda := re.search(r"libcudart\.so\.(\d+)", message):
        others = [name for major, name in _CUDA_DISTRIBUTIONS.items() if major != cuda[1]]
        return (
            f"the installed Mooncake is built for CUDA {cuda[1]}, which is not here; uninstall it and install the one "
            f"for this CUDA: {' or '.join(others)} >= {wanted} (pip install 'kvledger[cuda12]' or 'kvledger[cuda13]', "
            f"by the CUDA of torch.version.cuda), or, for staged transfers, {_to_install(NON_CUDA)} ({message})"
        )
    if "libcuda.so" in message:
        return (
            "the installed Mooncake needs the NVIDIA driver's libcuda.so.1; make the driver visible here (for a "
            f"container: --gpus), or replace it with {_to_install(NON_CUDA)} ({message})"
        )
    if "No module named 'mooncake" in message:
        return (
            f"install mooncake-transfer-engine (CUDA 12) or -cuda13 >= {wanted}, or without a GPU "
            f"{_to_install(NON_CUDA)} ({message})"
        )
    return f"the installed Mooncake package does not load ({message})"


def installed_distribution(version_of: Callable[[str], str] = importlib.metadata.version) -> tuple[str, str] | None:
    """Name and version of the installed Mooncake distribution; None for a build that pip does not know.

    `version_of` raises PackageNotFoundError for what is not installed.
    """
    for distribution in _DISTRIBUTIONS:
        try:
            return distribution, version_of(distribution)
        except importlib.metadata.PackageNotFoundError:
            continue
    return None


def installed_version() -> str | None:
    """The version of the installed Mooncake distribution, whatever it is called."""
    if known := installed_distribution():
        return known[1]
    for distribution in importlib.metadata.packages_distributions().get("mooncake", []):
        return importlib.metadata.version(distribution)
    return None


def check_protocol(protocol: str, distribution: tuple[str, str] | None) -> None:
    """Raise ConfigError if `protocol` has wheels of its own and the installed wheel is not one of them."""
    flavour = _FLAVOUR_OF_PROTOCOL.get(protocol)
    if flavour is None or distribution is None or distribution[0] == _ANY_BUILD:
        return
    if flavour not in distribution[0].removeprefix(_ANY_BUILD).split("-"):
        wheels = [name for name in _DISTRIBUTIONS if flavour in name.split("-")]
        raise ConfigError(
            field="protocol",
            value=protocol,
            remedy=f"{distribution[0]} {distribution[1]} is built without it; replace it with {_to_install(*wheels)}, "
            "or use 'tcp' or 'rdma'",
        )


def check_direct(device_type: str, distribution: tuple[str, str] | None) -> None:
    """Raise ConfigError if the installed Mooncake cannot move bytes from and to memory of this device.

    A wheel without CUDA would register a device's address as if it were the host's.
    """
    if device_type == "cpu" or distribution is None or not distribution[0].endswith("-non-cuda"):
        return
    raise ConfigError(
        field="transfer_mode",
        value="direct",
        remedy=f"{distribution[0]} {distribution[1]} cannot address {device_type} memory; set transfer_mode to "
        f"'staged', or install {' or '.join(_CUDA_DISTRIBUTIONS.values())} (by CUDA major) in its place",
    )
