"""Where the KV lives: the settings of a user, resolved against the store that runs.

`Settings` is what the user wrote, and nobody rewrites it. It may name no master, and no disk tier although the engine inherits
one. So a process resolves it once, into a `Storage`, and gives that to the scheduler, the rank or the command.
"""

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from kvledger.errors import StoreError
from kvledger.secret import Secret
from kvledger.settings.config import Settings
from kvledger.settings.config_values import is_locator

DEFAULT_RPC_PORT, DEFAULT_HTTP_PORT = 50051, 9003
LOOPBACK = "127.0.0.1"
_WITH_PORT = re.compile(r"^(\[.*\]|[^:]*):\d+$")


@dataclass(frozen=True, kw_only=True)
class ClientSettings:
    """What one store client joins with. A program's own client gets this, and may read any setting by its name (docs/api.md)."""

    written: Settings
    master_server_address: str
    master_http: str | None
    local_hostname: str | None
    protocol: str
    device_name: str
    enable_offload: bool
    is_direct: bool

    if not TYPE_CHECKING:  # kvledger's own code says `written`

        def __getattr__(self, name: str) -> Any:
            return getattr(object.__getattribute__(self, "written"), name)


@dataclass(frozen=True, slots=True, kw_only=True)
class Storage:
    """The store and the tiers of one process. Make it with `at_master`, or with `LocalStore.storage`."""

    settings: Settings
    master: str | None = None
    """None for a command that knows only files, or only the master's HTTP port. A local store's successor has another address."""
    master_http: str | None = None
    """host:port of the master's HTTP interface, if it is known."""
    hostname: str | None = None
    """How this process calls itself in the store. With None, it finds an address."""
    old_master: str | None = None
    """During an upgrade, the master of the store that is being replaced."""
    disk_dir: str | None = None
    """The disk tier: the user's own, or the one that the local store passes on."""
    default_disk_size: int | None = None
    """The local store's `disk_size`. It may be outdated, so it holds only for a disk tier that has no limit."""
    has_ssd_tier: bool = False
    """Whether the store has Mooncake's SSD tier, or is asked to have it."""
    loads: bool = True
    """`enable_lookup`, unless a feature of vLLM rules loads out."""
    identity: str = ""
    """In the scheduler: a text that is the same for all engines of this store, also after the store's restart."""
    store_secrets: tuple[Secret, ...] = ()
    """What `store_secret` stands for, once `with_store_secrets` has found it. The secret that writes comes first."""

    @classmethod
    def at_master(cls, settings: Settings, *, has_ssd_tier: bool = False, may_load: bool = True) -> "Storage":
        """The storage of settings that name their master."""
        return cls(
            settings=settings,
            master=settings.master,
            master_http=http_address(settings.master, settings.master_http),
            hostname=settings.local_hostname,
            old_master=settings.old_master,
            disk_dir=settings.disk_dir,
            has_ssd_tier=has_ssd_tier or settings.enable_offload,
            loads=may_load and settings.enable_lookup,
        )

    @property
    def is_local(self) -> bool:
        """Whether kvledger runs this store itself, on this host."""
        return self.settings.uses_local_store

    @property
    def is_direct(self) -> bool:
        """Whether the store reads and writes KV blocks itself. An inherited disk tier needs staging, as an own one does."""
        return self.settings.asks_for_direct and not self.disk_dir

    @property
    def rank_buffer_bytes(self) -> int:
        """Mooncake's client buffer in one rank. Only reads from the SSD tier need it, and RDMA locks its memory."""
        is_wanted = self.has_ssd_tier or "local_buffer_size" in self.settings.sources
        return self.settings.local_buffer_size if is_wanted else 0

    def old_store(self) -> "Storage":
        """The store of `old_master`, for a second client in this process."""
        return Storage(
            settings=self.settings,
            master=self.old_master,
            # An address in `master_http` is that of the new master.
            master_http=http_address(self.old_master, "off" if self.settings.master_http == "off" else "auto"),
            hostname=self.hostname and _WITH_PORT.sub(r"\1", self.hostname),  # the first client has taken the port
        )

    def client(self, *, device_name: str | None = None, transfers: bool = True) -> ClientSettings:
        """The settings of a client of this store. Without `transfers`, it only talks to the master, and needs no RDMA device."""
        if self.master is None:
            raise StoreError("setup", None, "no master address is known; set MOONCAKE_MASTER=HOST:PORT")
        if device_name is None:
            device_name = self.settings.device_name
        return ClientSettings(
            written=self.settings,
            master_server_address=self.master,
            master_http=self.master_http,
            local_hostname=self.hostname,
            protocol=self.settings.protocol if transfers else "tcp",
            device_name=device_name if transfers else "",
            enable_offload=self.settings.enable_offload,
            is_direct=self.is_direct,
        )


def http_address(master: str | None, master_http: str) -> str | None:
    """host:port of this master's HTTP interface, if the setting `master_http` or the master's port tells it.

    A master at another port than the default may share its host with a second master, whose figures would be wrong here.
    """
    if master_http != "auto":
        return None if master_http == "off" else master_http
    if master is None or is_locator(master):
        return None
    host, _, port = master.rpartition(":")
    return f"{host}:{DEFAULT_HTTP_PORT}" if int(port) == DEFAULT_RPC_PORT else None
