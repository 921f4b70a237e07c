"""How `kvledger keys` and `kvledger clear` reach a store's master. Neither command starts a store."""

import contextlib
import dataclasses
from collections.abc import Iterator

import typer

from kvledger.cli.common import error_console
from kvledger.cli.stored import connected
from kvledger.cli.stored_files import Files
from kvledger.errors import StoreError
from kvledger.local_store.attachment import find_local_store, show_local_store
from kvledger.mooncake.host.addresses import split_address
from kvledger.mooncake.master_http import join_address, list_keys
from kvledger.mooncake.master_metrics import http_address
from kvledger.mooncake.native import MooncakeClient
from kvledger.settings.config import Settings


@dataclasses.dataclass(frozen=True, slots=True)
class Listing:
    """The keys that one master knows, and the address of its HTTP interface."""

    settings: Settings
    host: str
    port: int
    keys: set[str]


@contextlib.contextmanager
def attached(settings: Settings) -> Iterator[Settings]:
    """Settings with a master. Without an address, that is the local store's master."""
    if settings.master_server_address is not None:
        yield settings
        return
    attachment = find_local_store(settings)
    if attachment is None:
        raise typer.BadParameter(
            "no local store runs here; for another store, set MOONCAKE_MASTER=HOST:PORT; for a disk tier, add --disk-dir"
        )
    try:
        yield dataclasses.replace(
            settings.attached_to(attachment.master_address), master_http=f"127.0.0.1:{attachment.metrics_port}"
        )
    finally:
        attachment.release()


def listing(stack: contextlib.ExitStack, settings: Settings, master_http: str | None) -> Listing:
    """The local store stays until `stack` ends."""
    if not master_http:
        settings = stack.enter_context(attached(settings))
    address = master_http or http_address(settings)
    if address is None:
        raise typer.BadParameter("say where the master's HTTP port is, like --master-http 10.0.0.7:9003")
    try:
        host, port = split_address(address.removeprefix("http://").rstrip("/"))
    except ValueError as error:
        raise typer.BadParameter(f"--master-http {address} is not HOST:PORT, like 10.0.0.7:9003") from error
    settings = dataclasses.replace(settings, master_http=join_address(host, port))
    return Listing(settings, host, port, set(list_keys(port, host=host)))


def client(settings: Settings, buffer_bytes: int = 0) -> contextlib.AbstractContextManager[MooncakeClient]:
    if settings.master_server_address is None:
        raise typer.BadParameter("to reach objects, name the master's own port, too: MOONCAKE_MASTER=HOST:PORT")
    return connected(settings, buffer_bytes=buffer_bytes)


def only_files(settings: Settings, master_http: str | None, files: Files) -> bool:
    """Whether the command has a folder, and no store to ask."""
    return bool(files.tiers) and not master_http and settings.uses_local_store and not show_local_store(settings)


@contextlib.contextmanager
def noting_failure(files: Files, failures: list[StoreError]) -> Iterator[None]:
    """A master that does not answer must not keep a command from the folder. `end_if_failed` tells the failure later."""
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
