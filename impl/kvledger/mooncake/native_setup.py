"""Opens and closes a Mooncake handle, and names the likely cause if Mooncake refuses the set-up.

Mooncake's `setup` keeps Python's interpreter lock, so nothing in this process runs meanwhile, and no timeout can be put around
it. Hence the check of the master comes first: an address that accepts connections without being a master holds `setup` for ten
minutes. A master without --enable_multi_tenants ignores a tenant. Of Mooncake's environment variables this module sets REFRESH,
WRITE_SOON, EVICT_UNUSED, and MC_USE_IPV6 for a master without IPv4.
"""

import logging
import os
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from kvledger.errors import StoreError, without_password
from kvledger.mooncake.client import HEALTHY
from kvledger.mooncake.codes import Code, describe
from kvledger.mooncake.host.addresses import check_master, own_address, settle_family
from kvledger.mooncake.host.installed import check_protocol, import_store, installed_distribution
from kvledger.mooncake.host.memory import memory_available
from kvledger.mooncake.host.transport import DISCOVERY, ONLY_BY_DISCOVERY, prepare_transport
from kvledger.mooncake.leader import await_leader
from kvledger.mooncake.loopback import private_if_loopback
from kvledger.mooncake.native_log import LEVEL, quiet_start
from kvledger.mooncake.own_gpu import keep_on_this_gpu
from kvledger.mooncake.ssd_folder import EVICT_UNUSED, WRITE_SOON, SsdFolder, claim_ssd_folder
from kvledger.settings.config_values import P2P_HANDSHAKE, is_locator
from kvledger.settings.storage import ClientSettings

logger = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 5.0
REFRESH = "MC_TE_METADATA_REFRESH_INTERVAL_SECONDS"
"""Without it a client keeps an owner's data port for ever, and never reaches a new owner with the same handshake port."""
HUGE_PAGES = "MC_STORE_USE_HUGEPAGE"
"""Whoever sets this variable wants Mooncake's own memory."""


class Handle(NamedTuple):
    """A store of Mooncake's `module` that is set up, and the folder of its SSD tier."""

    module: Any
    native: Any
    folder: SsdFolder | None


def prepare(settings: ClientSettings, timeout_s: float, *, gives_memory: bool) -> tuple[Any, str]:
    """Check this host and the master. Returns Mooncake's module and this process's address, for `set_up`."""
    master = settings.master_server_address
    with naming_source(settings):
        settle_family(master)
    os.environ.setdefault(REFRESH, "10")
    module = import_store()
    keep_on_this_gpu(module.MooncakeDistributedStore)
    check_protocol(settings.protocol, installed_distribution())
    prepare_transport(settings, os.environ)
    with naming_source(settings):
        check_master(master, timeout_s)
        await_leader(master)
    return module, own_address(settings, gives_memory=gives_memory)


@contextmanager
def naming_source(settings: ClientSettings) -> Iterator[None]:
    """Add to an error about the master's address where the user has set that address."""
    try:
        yield
    except StoreError as error:
        source = settings.written.sources.get("master_server_address")
        if source is None or settings.written.uses_local_store:
            raise
        raise StoreError(error.operation, error.code, f"{error.remedy}; the address is from {source}") from error


def set_up(
    module: Any,
    settings: ClientSettings,
    hostname: str,
    segment_bytes: int,
    buffer_bytes: int,
    folder: SsdFolder | None,
) -> Handle:
    """With `enable_offload`, a handle that gives memory and has no `folder` claims a folder. Raises StoreError."""
    master = settings.master_server_address
    extra: dict[str, object] = {}
    if settings.written.tenant_id != "default":
        extra["tenant_id"] = settings.written.tenant_id
    claims = folder is None and settings.enable_offload and segment_bytes > 0
    folder = claim_ssd_folder(os.environ) if claims else folder
    if folder is not None:
        os.environ.update(WRITE_SOON | EVICT_UNUSED | dict(os.environ))
        folder.await_forgotten(settings.master_http)
        folder.served_by("")
    no_buffer = f"local_buffer_size: Mooncake got no memory for a buffer of {buffer_bytes} bytes; use less"
    try:
        with quiet_start(module.MooncakeDistributedStore), private_if_loopback(hostname):
            native = (
                _with_weak_references(module.MooncakeDistributedStore)()
                if claims
                else module.MooncakeDistributedStore()
            )
            if folder is not None:
                extra |= {"enable_ssd_offload": True, "ssd_offload_path": str(folder.path)}
                if claims:  # Mooncake may write there as long as the handle exists, also after `close`
                    weakref.finalize(native, folder.release).atexit = False
            code = int(
                native.setup(
                    local_hostname=hostname,
                    metadata_server=settings.written.metadata_server,
                    global_segment_size=segment_bytes,
                    local_buffer_size=buffer_bytes,
                    protocol=settings.protocol,
                    rdma_devices=settings.device_name,
                    master_server_addr=master,
                    **extra,
                )
            )
    except MemoryError as error:
        raise StoreError("setup", None, no_buffer) from error
    except Exception as error:
        raise StoreError("setup", None, f"{error}; {_setup_remedy(settings, segment_bytes, None, folder)}") from error
    if code != 0:
        close_handle(native, "set-up")
        is_too_large = buffer_bytes > memory_available()  # Mooncake 0.3.15 has no error of its own for that
        remedy = no_buffer if is_too_large else _setup_remedy(settings, segment_bytes, code, folder)
        raise StoreError("setup", code, remedy)
    if is_locator(master) and (health := int(native.health_check())) != HEALTHY:
        close_handle(native, "set-up")
        remedy = f"no master is found through {without_password(master)}; start one, or correct it"
        raise StoreError("health_check", health, remedy)
    return Handle(module, native, folder)


def _with_weak_references(native_class: type) -> Any:
    """The class of Mooncake 0.3.15 allows no weak references, but a subclass does."""
    return native_class if native_class.__weakrefoffset__ else type(native_class.__name__, (native_class,), {})


def close_handle(native: Any, name: str) -> None:
    """A failure is only logged, so that it hides no earlier failure."""
    try:
        if (code := int(native.close())) != 0:
            logger.warning("kvledger %s: closing the Mooncake handle: %s", name, describe(code))
    except Exception:
        logger.exception("kvledger %s: closing the Mooncake handle failed", name)


def _setup_remedy(settings: ClientSettings, segment_bytes: int, code: int | None, folder: SsdFolder | None) -> str:
    """The likely cause, by the code; None: Mooncake has raised."""
    build = " ".join(installed_distribution() or ("Mooncake",))
    master = settings.master_server_address
    unusual = [settings.protocol] if settings.protocol not in ("tcp", "rdma") else []
    if is_locator(master):
        unusual.append(f"{without_password(master)} in master_server_address")
    if settings.protocol in ONLY_BY_DISCOVERY and os.environ.get(DISCOVERY) != "1" and code != Code.RPC_FAIL:
        cause = (
            f"protocol: Mooncake's store takes {settings.protocol} only with {DISCOVERY}=1, and the installed {build} "
            f"may be built without {settings.protocol}: set the variable, or use tcp or rdma"
        )
    elif code == Code.INVALID_PARAMS and segment_bytes:
        cause = _no_memory(settings, segment_bytes)
    elif code == Code.UNABLE_OFFLOAD:
        cause = "the master keeps no objects on disks; start it with --enable_offload=true"
    elif code is None and folder is not None:
        cause = f"Mooncake could not start its SSD tier; check {folder.path}, and the variables MOONCAKE_OFFLOAD_*"
    elif unusual:
        cause = f"the installed {build} may be built without {' or '.join(unusual)}: use another build or value"
    elif code == Code.RPC_FAIL:  # it did answer `check_master`
        cause = f"the master may be of another release than the installed {build}: use the same for both"
    elif settings.written.metadata_server != P2P_HANDSHAKE:
        cause = f"metadata_server: is there a server at {settings.written.metadata_server}? start it, or leave the setting out"
    elif settings.protocol == "rdma":
        field = "device_name_per_gpu" if settings.written.device_name_per_gpu else "device_name"
        cause = (
            f"{field}: does this host have the RDMA device {settings.device_name or '(any)'}? correct it, or use tcp"
        )
    else:
        cause = "Mooncake could not start its transport"
    return f"{cause} ({LEVEL}=INFO shows what Mooncake itself says)"


def _no_memory(settings: ClientSettings, segment_bytes: int) -> str:
    if HUGE_PAGES in os.environ:
        return f"{HUGE_PAGES} is set, and this host has too few free huge pages; reserve them, or unset the variable"
    locked = f", or let {settings.protocol} lock that much (ulimit -l)" if settings.protocol != "tcp" else ""
    return (
        f"global_segment_size: Mooncake got no memory for a segment of {segment_bytes} bytes, and {memory_available()} "
        f"bytes are free here; use less{locked}"
    )
