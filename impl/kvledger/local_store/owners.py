"""Splits the memory that one process gives to the store among several memory owners.

An owner is a Mooncake client with a segment. Over TCP each client serves all its transfers with one thread, so one owner is
too slow for several GPUs. The owners share a process.
"""

import contextlib
import functools
import itertools
import logging
import mmap
import os
import re
import resource
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, field, replace
from pathlib import Path

from kvledger.errors import StoreError
from kvledger.local_store import memory_files
from kvledger.mooncake.client import HEALTHY
from kvledger.mooncake.host.memory import SMALLEST_SEGMENT
from kvledger.mooncake.loopback import listening_ports
from kvledger.mooncake.native import MooncakeClient
from kvledger.mooncake.native_setup import HUGE_PAGES
from kvledger.mooncake.ssd_folder import SsdFolder
from kvledger.runtime.background import call_in_thread
from kvledger.runtime.times import CLOSE_S
from kvledger.settings.config import Settings
from kvledger.settings.storage import ClientSettings

logger = logging.getLogger(__name__)

BUSY_PAUSE_S = 0.05
"""Before each page that is touched on a busy host. A low priority would not do: Linux ranks sessions first."""
MOST_BY_DEFAULT = 8
MOST = 32
"""Each owner takes about 20 threads and two ports, and Mooncake closes one owner after the other."""
SMALLEST_DEFAULT_SHARE = 512 << 20
"""An object must fit into one owner. With this share, a store of 4 GiB can have eight owners."""
NO_GPUS = {"CUDA_VISIBLE_DEVICES": ""}
"""Mooncake's builds for CUDA ask CUDA about every address, which can open a context on GPU 0. An owner needs no GPU."""
UNCACHED_COPIES = {"GLIBC_TUNABLES": f"glibc.cpu.x86_non_temporal_threshold={128 << 10}"}
"""Nobody reads an object right after its put. So its copy goes past the processor's cache, which is also faster."""


@dataclass(frozen=True, slots=True)
class Host:
    """What decides the number of owners."""

    gpus: int
    cores: int

    @classmethod
    def here(cls, devices: Path = Path("/dev")) -> "Host":
        """Counts device files, so CUDA stays closed. CUDA_VISIBLE_DEVICES is ignored: a store serves all engines of the host."""
        return cls(gpus=len(list(devices.glob("nvidia[0-9]*"))), cores=len(os.sched_getaffinity(0)))


def has_spare_core(load: Path = Path("/proc/loadavg")) -> bool:
    """Whether each thread that wants to run now has a core, the caller included."""
    try:
        return int(load.read_text(encoding="ascii").split()[3].partition("/")[0]) <= (os.cpu_count() or 1)
    except (OSError, ValueError, IndexError):
        return True


def check_owners(settings: Settings, segment_bytes: int) -> None:
    """Raise ConfigError if a process that gives `segment_bytes` cannot have `store_owners` owners."""
    count = settings.store_owners or 1
    if count == 1:
        return
    if count > MOST:
        remedy = f"use at most {MOST}"
    elif count * SMALLEST_SEGMENT > segment_bytes:
        remedy = (
            f"each owner needs {SMALLEST_SEGMENT} bytes, and global_segment_size is {segment_bytes}; "
            "use fewer owners or more memory"
        )
    elif not settings.uses_local_store and _has_fixed_name(settings):
        remedy = f"local_hostname = {settings.local_hostname} can name only one owner; remove its port, or use 1"
    else:
        return
    raise settings.refusal("store_owners", remedy)


def local_store_owners(wanted: int | None, segment_bytes: int, host: Host) -> int:
    """The number of owners for new memory of the local store. `wanted` is `store_owners`."""
    if wanted is not None:
        return max(1, min(wanted, segment_bytes // SMALLEST_SEGMENT))  # a store may grow by a small amount
    return _bounded(host.gpus, segment_bytes, host)


def standalone_owners(settings: Settings, host: Host, environ: Mapping[str, str]) -> int:
    """The number of owners that join somebody else's master. They also serve other hosts, so local GPUs do not count.

    Raises:
        ConfigError: as `check_owners`.
    """
    check_owners(settings, settings.segment_bytes)
    if settings.store_owners is not None:
        return settings.store_owners
    if (
        settings.protocol != "tcp"  # the network card moves the bytes
        or settings.enable_offload  # each owner has its own folder, and the next start must find them all
        or settings.ssd_tier_dir is not None
        or _has_fixed_name(settings)
        or environ.keys() & {"MC_MIN_RPC_PORT", "MC_MAX_RPC_PORT"}  # the range may have room for only one owner
    ):
        return 1
    return _bounded(MOST_BY_DEFAULT, settings.segment_bytes, host)


def _bounded(count: int, segment_bytes: int, host: Host) -> int:
    """Half of the cores stay free for engines and for the kernel's network code."""
    return max(1, min(count, MOST_BY_DEFAULT, host.cores // 2, segment_bytes // SMALLEST_DEFAULT_SHARE))


def _has_fixed_name(settings: Settings) -> bool:
    """Whether `local_hostname` has a port. Mooncake then uses it as the name of the segment."""
    return re.fullmatch(r"(\[.*\]|[^:]*):\d+", settings.local_hostname or "") is not None


def shares(segment_bytes: int, count: int) -> list[int]:
    """Nearly equal sizes that add up to `segment_bytes`. All but the last are multiples of Mooncake's smallest segment."""
    units, rest = divmod(segment_bytes, SMALLEST_SEGMENT)
    sizes = [(units // count + (index < units % count)) * SMALLEST_SEGMENT for index in range(count)]
    sizes[-1] += rest
    return sizes


@dataclass(frozen=True, slots=True)
class Owner:
    """`files` are the descriptors of the owner's memory, if ranks can map that memory."""

    client: MooncakeClient
    files: list[int] = field(default_factory=list)


class Owners:
    """The memory owners of this process, at the master that `settings` names. With `shared`, their memory lies in files."""

    def __init__(self, settings: ClientSettings, *, shared: bool = False) -> None:
        self._settings = replace(settings, enable_offload=False)  # `add` names the folders
        self._shared = shared and HUGE_PAGES not in os.environ
        self._touching: list[Future[None]] = []
        self._closing = threading.Event()
        self.members: tuple[Owner, ...] = ()
        self.segment_bytes = 0
        if shared and not self._shared:
            logger.warning("kvledger: %s is set, so ranks use TCP instead of shared memory", HUGE_PAGES)

    def __len__(self) -> int:
        return len(self.members)

    def add(self, segment_bytes: int, count: int, folders: Sequence[SsdFolder] = ()) -> None:
        """Give the store more memory through `count` new owners, each with one of the `folders` if there are any.

        Raises as `MooncakeClient.connect`. Owners that have joined by then stay, because they may already have objects.
        """
        # Each rank opens four connections to each owner, and the usual soft limit is 1,024 files.
        _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
        with contextlib.suppress(ValueError, OSError):  # a sandbox may forbid this, and a small store does not need it
            resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
        for size, folder in itertools.zip_longest(shares(segment_bytes, count), folders[:count]):
            self.members += (self._join(size, folder),)
            self.segment_bytes += size

    def grow(self, segment_bytes: int) -> None:
        """Give the present owners more memory, so that its objects reach their folders. Raises StoreError."""
        count = min(len(self), segment_bytes // SMALLEST_SEGMENT)
        for owner, size in zip(self.members, shares(segment_bytes, count), strict=False):
            if (file := self._create_file(size)) is None:
                raise StoreError("resize", None, "a store with a disk grows only in shared memory; restart it instead")
            self._mount(owner, file, size)
            self.segment_bytes += size

    def _join(self, size: int, folder: SsdFolder | None) -> Owner:
        connect = functools.partial(
            MooncakeClient.connect, self._settings, buffer_bytes=0, name=f"memory owner {len(self) + 1}", folder=folder
        )
        file = self._create_file(size)
        if file is None:
            return Owner(connect(segment_bytes=size))
        with contextlib.ExitStack() as undo:
            undo.callback(os.close, file)
            owner = Owner(connect(segment_bytes=0, mounts=True))
            undo.pop_all()
            undo.callback(owner.client.close, CLOSE_S)
            self._mount(owner, file, size)
            undo.pop_all()
        return owner

    def _mount(self, owner: Owner, file: int, size: int) -> None:
        try:
            owner.client.mount(file, size - size % mmap.PAGESIZE)
        except BaseException:
            os.close(file)
            raise
        owner.files.append(file)
        self._touching.append(call_in_thread("touch", lambda: self._touch(file)))

    def endpoints(self) -> list[str]:
        """Each way in which the master may name these owners. Mooncake does not say which port is an owner's endpoint."""
        names = {owner.client.address for owner in self.members}
        hosts = {name.rpartition(":")[0] for name in names}
        return sorted(names | {f"{host}:{port}" for host in hosts for port in listening_ports()})

    def _create_file(self, size: int) -> int | None:
        try:
            return memory_files.create("store", size) if self._shared else None
        except OSError as error:
            logger.warning("this host cannot share memory (%s), so ranks use TCP", error)
            return None

    def _touch(self, file: int) -> None:
        """The first write to a page costs many times as much as the copy. This pays that cost while the engine starts."""
        spans, step = memory_files.spans_of(file), memory_files.HUGE_PAGE
        aligned = memory_files.Mapping(file, writable=True)
        for address, size, offset in spans:
            for start in range(0, size, step):
                if self._closing.wait(0 if has_spare_core() else BUSY_PAUSE_S):
                    return
                if start + step <= size:
                    aligned.make_huge(offset + start)
                if not memory_files.touch(address + start, min(step, size - start)):
                    return

    def joined(self) -> bool:
        """Whether the master has answered the last ping of every owner. Does not wait."""
        return all(owner.client.health() == HEALTHY for owner in self.members)

    def close(self) -> None:
        """Take all memory out of the store. `add` may follow."""
        self._closing.set()
        wait(self._touching, CLOSE_S)
        self._closing, self._touching = threading.Event(), []
        members, self.members, self.segment_bytes = self.members, (), 0
        for owner in reversed(members):
            owner.client.close(CLOSE_S)
            for file in owner.files:
                os.close(file)
