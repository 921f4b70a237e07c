"""Checks that this host can use the chosen protocol.

Mooncake takes TCP without an error when it finds no usable RDMA device, and its client does not say which transport it has.
So this module applies Mooncake's conditions before a client starts.
"""

import ctypes
import logging
import os
import re
import resource
from collections.abc import Mapping, MutableMapping
from pathlib import Path

from kvledger.errors import ConfigError, SetupError
from kvledger.mooncake.host.installed import installed_distribution
from kvledger.settings.config import Settings
from kvledger.settings.storage import ClientSettings

logger = logging.getLogger(__name__)

ROOT = Path("/")
"""The folder that holds sys, dev and proc."""
ENOUGH_LOCKED_BYTES = 64 << 20
FORCE_TCP = "MC_FORCE_TCP"
DISCOVERY = "MC_MS_AUTO_DISC"
ONLY_BY_DISCOVERY = ("nvlink", "barex", "hip", "musa", "maca", "nvmeof")
"""Mooncake's store refuses these names, unless it chooses the transport itself."""
PEERMEM = "WITH_NVIDIA_PEERMEM"
PEERMEM_REMEDY = (
    "GPU memory needs the kernel module nvidia-peermem, or a GPU with dma-buf "
    f"(before Mooncake 0.3.14, also set {PEERMEM}=0)"
)
DRIVER = "libcuda.so.1"
_CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED = 124
_NEED_RDMA_DEVICE = ("rdma", "efa", "barex")
_CAP_IPC_LOCK = 1 << 14


def check_transport(settings: Settings, device_name: str, environ: Mapping[str, str]) -> None:
    """Raise ConfigError if a client with this `protocol` and these devices would use TCP instead, or could not lock memory."""
    if settings.protocol == "tcp":
        return
    if FORCE_TCP in environ:
        remedy = f"with any value, Mooncake uses TCP instead of {settings.protocol}; unset it, or set protocol to 'tcp'"
        raise SetupError(FORCE_TCP, environ[FORCE_TCP], remedy, "environment")
    if settings.protocol in _NEED_RDMA_DEVICE:
        _check_devices(settings, device_name, environ)
        _check_locked_memory(settings)
    elif environ.get(DISCOVERY) == "1":
        logger.warning(
            "kvledger: with %s=1 Mooncake chooses the transport, and takes TCP if this build or host lacks %s; "
            "MC_LOG_LEVEL=INFO shows the choice",
            DISCOVERY, settings.protocol,
        )  # fmt: skip


def prepare_transport(settings: ClientSettings, environ: MutableMapping[str, str]) -> None:
    """`check_transport`; then let RDMA start beside a GPU that has no dma-buf.

    Without nvidia-peermem, Mooncake 0.3.14 chooses dma-buf and refuses such a GPU, also if only host memory is registered.
    The variable acts on all users of Mooncake in this process, so it is set only where dma-buf cannot work.
    """
    if settings.protocol != "tcp":  # a client that only looks up uses TCP, whatever the ranks use
        check_transport(settings.written, settings.device_name, environ)
    if settings.protocol != "rdma" or not _a_gpu_lacks_dma_buf():
        return
    if environ.setdefault(PEERMEM, "1").lower() in ("0", "false"):
        remedy = "a GPU of this host has no dma-buf, so Mooncake's RDMA would not start; unset it"
        raise SetupError(PEERMEM, environ[PEERMEM], remedy, "environment")


def lacks_peermem(settings: Settings, environ: Mapping[str, str]) -> bool:
    """Whether Mooncake would by default register GPU memory through a kernel module that is not loaded."""
    if not settings.asks_for_direct or settings.protocol != "rdma" or PEERMEM in environ:
        return False
    modules = {path.name for path in ROOT.glob("sys/module/nv*")}
    if "nvidia" not in modules or modules & {"nvidia_peermem", "nv_peer_mem"}:
        return False
    _, version = installed_distribution() or ("", "")
    return version.startswith("0.3.13") or _a_gpu_lacks_dma_buf()  # later releases choose dma-buf by themselves


def _a_gpu_lacks_dma_buf() -> bool:
    """Asks the CUDA driver, without a context. False if Mooncake or this host has no CUDA."""
    if (installed_distribution() or ("", ""))[0].endswith("-non-cuda"):
        return False
    try:
        driver = ctypes.CDLL(DRIVER)
    except OSError:
        return False
    count, device, supported = ctypes.c_int(), ctypes.c_int(), ctypes.c_int()
    if driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count)):
        return False
    return any(
        driver.cuDeviceGet(ctypes.byref(device), index) == 0
        and driver.cuDeviceGetAttribute(ctypes.byref(supported), _CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED, device) == 0
        and not supported.value
        for index in range(count.value)
    )


def _refuse(settings: Settings, field: str, remedy: str) -> ConfigError:
    return settings.refusal(field, f"{remedy}, or set protocol to 'tcp'")


def _check_devices(settings: Settings, device_name: str, environ: Mapping[str, str]) -> None:
    present = sorted(path.name for path in ROOT.glob("sys/class/infiniband/*"))
    if not present:
        remedy = "this host has no RDMA device; load the driver (for a container: --device /dev/infiniband)"
        raise _refuse(settings, "protocol", remedy)
    named = _names(device_name)
    if missing := [name for name in named if name not in present]:
        field = "device_name_per_gpu" if settings.device_name_per_gpu else "device_name"
        raise _refuse(settings, field, f"this host has the RDMA devices {present}, not {missing}; correct the names")
    if environ.get(DISCOVERY) == "1":  # Mooncake ignores the names then
        named = []
    variables = ["MC_TE_FILTERS"] if named else ["MC_TE_FILTERS", "MC_MS_FILTERS"]
    filters = {variable: _names(environ.get(variable, "")) for variable in variables}
    obstacles = {name: _obstacle(name, filters) for name in named or present}
    reasons = "; ".join(f"{name} {obstacle}" for name, obstacle in obstacles.items() if obstacle)
    if all(obstacles.values()):
        raise _refuse(settings, "protocol", f"no RDMA device can be used: {reasons}")
    if named and reasons:
        logger.warning("kvledger: Mooncake uses only some of the named RDMA devices: %s", reasons)


def _obstacle(device: str, filters: Mapping[str, list[str]]) -> str:
    """Why Mooncake skips this device, and the remedy. Empty if Mooncake uses the device."""
    for variable, allowed in filters.items():
        if allowed and device not in allowed:
            return f"is not in {variable} (add it)"
    links = ROOT.glob("sys/class/infiniband_verbs/*/ibdev")
    nodes = [ROOT / "dev/infiniband" / link.parent.name for link in links if _read(link) == device]
    if not any(os.access(node, os.R_OK | os.W_OK) for node in nodes):
        return "has no writable file in /dev/infiniband (load ib_uverbs; for a container: --device /dev/infiniband)"
    if not any(_read(state).endswith("ACTIVE") for state in ROOT.glob(f"sys/class/infiniband/{device}/ports/*/state")):
        return "has no active port (see ibv_devinfo)"
    if (known := devices_with_provider()) is not None and device not in known:
        return "is unknown to libibverbs (install the package ibverbs-providers)"
    return ""


def devices_with_provider() -> list[str] | None:
    """The devices that libibverbs has a driver for. None without that library: the import of Mooncake reports this."""
    try:
        verbs = ctypes.CDLL("libibverbs.so.1")
    except OSError:
        return None
    verbs.ibv_get_device_list.restype = ctypes.POINTER(ctypes.c_void_p)
    verbs.ibv_get_device_name.restype = ctypes.c_char_p
    count = ctypes.c_int()
    devices = verbs.ibv_get_device_list(ctypes.byref(count))
    if not devices:
        return []
    names = [verbs.ibv_get_device_name(ctypes.c_void_p(device)).decode() for device in devices[: count.value]]
    verbs.ibv_free_device_list(devices)
    return names


def _check_locked_memory(settings: Settings) -> None:
    limit, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    capabilities = re.search(r"CapEff:\s*(\w+)", _read(ROOT / "proc/self/status"))
    exempt = capabilities is not None and int(capabilities[1], 16) & _CAP_IPC_LOCK
    if 0 <= limit < ENOUGH_LOCKED_BYTES and not exempt:
        remedy = f"only {limit} bytes may be locked; raise ulimit -l (for a container: --ulimit memlock=-1)"
        raise _refuse(settings, "protocol", remedy)


def _names(text: str) -> list[str]:
    return text.replace(",", " ").split()


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
