"""How `kvledger keys` and `kvledger clear` reach a store's master. Neither command starts a store."""

import contextlib
import dataclasses
from collections.abc import Iterator, Mapping

import typer

from kvledger.cli.common import error_console
from kvledger.cli.stored import connected, tags_read_by
from kvledger.cli.stored_files import Files
from kvledger.errors import StoreError
from kvledger.keys import DEFAULT_TENANT, tag_in
from kvledger.local_store.attachment import find_local_store, show_local_store
from kvledger.mooncake.host.addresses import split_address
from kvledger.mooncake.host.memory import readable
from kvledger.mooncake.master_http import join_address, list_keys
from kvledger.mooncake.master_metrics import Tenant, read_tenants
from kvledger.mooncake.native import MooncakeClient
from kvledger.observe.store_watch import space_of
from kvledger.settings.config import Settings
from kvledger.settings.storage import Storage

MOST_NAMES = 10


@dataclasses.dataclass(frozen=True, slots=True)
class Listing:
    """The keys that one master knows, and the address of its HTTP interface."""

    storage: Storage
    host: str
    port: int
    keys: set[str]
    tenants: Mapping[str, Tenant] | None = None
    """None if the master ignores tenants."""

    @property
    def is_blind(self) -> bool:
        """Whether the master cannot list this tenant's keys."""
        return self.tenants is not None and self.storage.settings.tenant_id != DEFAULT_TENANT

    def unlisted(self) -> str:
        """What the tenant has in the store now, if the master cannot list it. Empty if there is certainly nothing."""
        if not self.is_blind:
            return ""
        tenant_id = self.storage.settings.tenant_id
        if tenant_id not in (self.tenants or ()):
            return f"the master does not know the tenant {tenant_id!r}; correct tenant_id"
        space = space_of(self.storage, None)
        if space is not None and not any(space.used.values()):
            return ""
        has = f", which has {readable(int(space.used['memory']))} in memory" if space else ""
        return f"Mooncake cannot list the objects of the tenant {tenant_id!r}{has}"


def find(stack: contextlib.ExitStack, settings: Settings, master_http: str | None) -> Storage:
    """The store that the settings or `master_http` name, or else the local store, which then stays until `stack` ends."""
    if master_http or not settings.uses_local_store:
        return Storage.at_master(settings)
    attachment = find_local_store(settings)
    if attachment is None:
        raise typer.BadParameter(
            "no local store runs here; for another store, set MOONCAKE_MASTER=HOST:PORT; for a disk tier, add --disk-dir"
        )
    stack.callback(attachment.release)
    return attachment.storage(settings)


def listing(storage: Storage, master_http: str | None) -> Listing:
    """Ask the master for its keys. `master_http` is the command's option, and wins over the settings."""
    address = master_http or storage.master_http
    if address is None:
        raise typer.BadParameter("say where the master's HTTP port is, like --master-http 10.0.0.7:9003")
    try:
        host, port = split_address(address.removeprefix("http://").rstrip("/"))
    except ValueError as error:
        raise typer.BadParameter(f"--master-http {address} is not HOST:PORT, like 10.0.0.7:9003") from error
    storage = dataclasses.replace(storage, master_http=join_address(host, port))
    if storage.settings.tenant_id == DEFAULT_TENANT:
        return Listing(storage, host, port, set(list_keys(port, host=host)), tenants_if_told(storage))
    if (tenants := read_tenants(join_address(host, port))) is not None:
        return Listing(storage, host, port, set(), tenants)
    tags = tags_read_by(storage.settings)
    keys = {key for key in list_keys(port, host=host) if tag_in(key.rsplit("@", 3)[0]) in tags}
    return Listing(storage, host, port, keys)


def tenants_if_told(storage: Storage) -> Mapping[str, Tenant] | None:
    """None if the master ignores tenants, or its HTTP port does not answer."""
    with contextlib.suppress(StoreError):
        return read_tenants(storage.master_http) if storage.master_http else None
    return None


def other_tenants(settings: Settings, tenants: Mapping[str, Tenant] | None) -> str:
    """Says which other tenants have objects in the memory. Empty if none has."""
    names = sorted(name for name, one in (tenants or {}).items() if one.used and name != settings.tenant_id)
    if not names:
        return ""
    shown = ", ".join(map(repr, names[:MOST_NAMES])) + (", …" if len(names) > MOST_NAMES else "")
    return (
        f"the command sees only the tenant {settings.tenant_id!r}, and other tenants have objects in the store: {shown}. "
        "Set KVLEDGER_TENANT_ID to the engine's tenant_id"
    )


def client(
    storage: Storage, buffer_bytes: int = 0, *, transfers: bool = True
) -> contextlib.AbstractContextManager[MooncakeClient]:
    if storage.master is None:
        raise typer.BadParameter("to reach objects, name the master's own port, too: MOONCAKE_MASTER=HOST:PORT")
    return connected(storage.client(transfers=transfers), buffer_bytes=buffer_bytes)


def only_files(settings: Settings, master_http: str | None, files: Files) -> bool:
    """Whether the command has a disk tier, and no store to ask."""
    return bool(files.tiers) and not master_http and settings.uses_local_store and not show_local_store(settings)


@contextlib.contextmanager
def noting_failure(files: Files, failures: list[StoreError]) -> Iterator[None]:
    """A master that does not answer must not keep a command from the disk tier. `end_if_failed` tells the failure later."""
    try:
        yield
    except StoreError as error:
        if not files.tiers:
            raise
        failures.append(error)


def end_if_failed(failures: list[StoreError]) -> None:
    if failures:
        message = f"error: the command has reached the disk tier, but not the store's memory: {failures[0]}"
        error_console.print(message, style="red")
        raise typer.Exit(1)
