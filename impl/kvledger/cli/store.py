"""`kvledger store`: run a store, and look after the one that engines on this host have started."""

import contextlib
import json
import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated

import typer

from kvledger.cli.common import DEFAULT, TransferConfig, console, settings_of, told
from kvledger.cli.probe import write_status
from kvledger.config import Settings, load_settings
from kvledger.errors import ConfigError, StoreError
from kvledger.local_store.embedded import ensure_embedded, find_embedded, resize_embedded, show_embedded
from kvledger.local_store.owners import NO_GPUS, Host, Owners, standalone_owners
from kvledger.mooncake.master_http import used_bytes

LOOK_S = 1.0
"""Between two looks whether the store is still there."""
_UNKNOWN = "unknown: an earlier release started this store"

store = typer.Typer(add_completion=False)


def register(app: typer.Typer) -> None:
    """Add the command to `app`."""
    app.add_typer(store, name="store")


@store.callback(invoke_without_command=True)
def run(
    context: typer.Context,
    kv_transfer_config: TransferConfig = DEFAULT,
    status_file: Annotated[
        Path | None, typer.Option(dir_okay=False, help="Write this file every second, for `kvledger probe owner`.")
    ] = None,
) -> None:
    """Run a store until interrupted; or show, stop or resize the local store.

    Without a master's address in the configuration it is the local store, which engines here find by
    themselves. With one, this process joins that master and gives the store global_segment_size bytes of its memory,
    which then outlives the engines; they run in mode standalone-store.
    """
    if context.invoked_subcommand is not None:
        if kv_transfer_config != DEFAULT:
            raise typer.BadParameter(f"write it after {context.invoked_subcommand}", param_hint="--kv-transfer-config")
        return
    ends = {signal.SIGINT, signal.SIGTERM}
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ends)  # first: Mooncake's threads must not take them either
    try:
        with told():
            settings = settings_of(kv_transfer_config)
            lasts = f"lets it go: it ends {settings.embedded_linger_s:g} s after the last engine that uses it"
            with _owner(settings) as (address, owners, joined), _status(status_file, joined) as renew_status:
                ending = "ends it" if settings.master_server_address else lasts
                up = f"the store is up; its master is at {address}. Ctrl-C {ending}"
                # One write, because a script may close the pipe after the first line.
                console.print(f"{up}\nmemory owners: {owners or _UNKNOWN}", markup=False)
                while signal.sigtimedwait(ends, LOOK_S) is None:
                    renew_status()
                    # Mooncake's client finds a master again that comes back, but the local store never comes back.
                    if settings.embedded_store and not joined():
                        raise StoreError("local store", None, "somebody has ended it; start it again if it is needed")
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)  # what is started later could not be ended else


@contextlib.contextmanager
def _owner(settings: Settings) -> Iterator[tuple[str, int | None, Callable[[], bool]]]:
    """Gives the store memory as long as the block lasts.

    Yields the master's address, the number of owners, and a function that says whether the store answers.
    """
    if settings.master_server_address is None:
        lease = ensure_embedded(settings)
        try:
            yield lease.master_address, lease.info.owners, lease.alive
        finally:
            lease.release()
        return
    count = standalone_owners(settings, Host.here(), os.environ)
    if settings.protocol in ("tcp", "rdma"):  # other transports may need a GPU to start
        os.environ.update(NO_GPUS)
    with contextlib.closing(Owners(settings)) as owners:
        owners.add(settings.global_segment_size, count)
        yield settings.master_server_address, count, owners.joined


@contextlib.contextmanager
def _status(file: Path | None, joined: Callable[[], bool]) -> Iterator[Callable[[], None]]:
    """Keeps the status file as long as the block lasts. Yields a function that renews the file."""
    if file is None:
        yield lambda: None
        return
    try:
        write_status(file, joined=joined(), now=time.monotonic())
    except OSError as error:
        remedy = f"the file cannot be written ({error.strerror}); name a file in a writable folder"
        raise ConfigError("--status-file", str(file), remedy) from error

    def renew() -> None:
        with contextlib.suppress(OSError):  # a full disk must not end the store; the probe reports the old file
            write_status(file, joined=joined(), now=time.monotonic())

    try:
        yield renew
    finally:
        file.unlink(missing_ok=True)


# -- the local store -------------------------------------------


def _embedded(transfer_config: str) -> Settings:
    settings = settings_of(transfer_config)
    if settings.master_server_address is not None:
        raise ConfigError(
            "master_server_address",
            settings.master_server_address,
            "kvledger has not started this store, and does not manage it; unset the address to reach the local store",
            settings.sources.get("master_server_address"),
        )
    return settings


def _none_runs() -> typer.Exit:
    console.print("no store of this user runs here; an engine starts it, and so does `kvledger store`", markup=False)
    return typer.Exit(1)


@store.command()
def show(
    kv_transfer_config: TransferConfig = DEFAULT,
    as_json: Annotated[bool, typer.Option("--json", help="One JSON object, for programs.")] = False,
) -> None:
    """Show the local store. Exit code 1 if none runs."""
    with told():
        found = show_embedded(_embedded(kv_transfer_config))
        if found is None and not as_json:
            raise _none_runs()
        if found is None:
            console.print(json.dumps({"running": False}), markup=False)
            raise typer.Exit(1)
        used = used_bytes(found.metrics_port)
    if as_json:
        values = {
            "running": True,
            "address": found.master_address,
            "metrics_port": found.metrics_port,
            "memory_bytes": found.segment_bytes,
            "used_bytes": used,
            "owners": found.owners,
            "processes": found.users if found.takes_requests else None,
            "stays_s": found.stays_s if found.takes_requests else None,
            "log": found.log or None,
        }
        console.print(json.dumps(values), markup=False)
        return
    users = ", ".join(str(pid) if pid else "one in another container" for pid in found.users)
    used_by = f"processes {users}" if users else "nobody"
    after = "after the last of them" if users else "from now on"
    for name, value in {
        "address": found.master_address,
        "memory": f"{_readable(found.segment_bytes)}, {_readable(used)} used",
        "owners": found.owners or _UNKNOWN,
        "used by": used_by if found.takes_requests else _UNKNOWN,
        "stays": f"{found.stays_s / 60:.0f} min {after}" if found.takes_requests else _UNKNOWN,
        "log": found.log or "none: its folder cannot be written",
    }.items():
        console.print(f"{name:8} {value}", markup=False)


def _readable(size: int) -> str:
    return f"{size / (1 << 30):.2f} GiB" if size >= 1 << 30 else f"{size / (1 << 20):.1f} MiB"


@store.command()
def stop(kv_transfer_config: TransferConfig = DEFAULT) -> None:
    """End the local store now, with all that is in it. An engine that still runs will start the next one."""
    with told():
        lease = find_embedded(_embedded(kv_transfer_config))
        if lease is not None:
            lease.stop()
    console.print("no store runs here" if lease is None else f"the store at {lease.master_address} has ended")


@store.command()
def resize(
    size: Annotated[str, typer.Argument(help="Its memory from now on, like 16GiB.")],
    kv_transfer_config: TransferConfig = DEFAULT,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask before it is emptied.")] = False,
) -> None:
    """Give the local store more memory, and it keeps everything; or less, and it begins empty."""
    with told():
        settings = _embedded(kv_transfer_config)
        wanted = load_settings({"global_segment_size": size}, {}).global_segment_size
        found = show_embedded(settings)
        if found is not None and wanted < found.segment_bytes and not yes:
            yes = typer.confirm(
                f"the store has {_readable(found.segment_bytes)}; a smaller one begins empty. Go on?", abort=True
            )
        found = resize_embedded(settings, wanted, may_empty=yes)
        if found is None:
            raise _none_runs()
    console.print(f"the store has {_readable(found.segment_bytes)}")
