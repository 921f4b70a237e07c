"""`kvledger store`: run a store, and look after the one that engines on this host have started."""

import contextlib
import dataclasses
import json
import logging
import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated

import typer

from kvledger.cli import disk_check, file_adoption, stored_files
from kvledger.cli.common import DEFAULT, AsJson, Commands, TransferConfig, console, settings_of, told
from kvledger.cli.probe import write_status
from kvledger.errors import ConfigError, StoreError
from kvledger.local_store import daemon, disk, memory_server, owners, socket_server
from kvledger.local_store.attachment import (
    differences,
    ensure_local_store,
    resize_local_store,
    show_local_store,
    stop_local_store,
)
from kvledger.local_store.daemon_socket import DaemonInfo, OutdatedStoreError
from kvledger.local_store.socket_server import ENDS
from kvledger.mooncake import ssd_folder
from kvledger.mooncake.host.memory import readable
from kvledger.mooncake.master_http import read_metrics
from kvledger.runtime.background import call_within
from kvledger.runtime.clock import real_time
from kvledger.settings.config import Settings
from kvledger.settings.consistency import check_storage_node
from kvledger.settings.loading import load_settings
from kvledger.settings.storage import Storage
from kvledger.tiers.disk.layout import TOP
from kvledger.tiers.kinds import disk_tier

LOOK_S = 0.5
"""Between two looks whether the store is still there."""

store = Commands(add_completion=False)


@store.callback(invoke_without_command=True)
def run(
    context: typer.Context,
    kv_transfer_config: TransferConfig = DEFAULT,
    status_file: Annotated[
        Path | None,
        typer.Option(metavar="FILE", dir_okay=False, help="Update this file every second, for `kvledger probe owner`."),
    ] = None,
) -> None:
    """Run a store, show, stop or resize the local store, or adopt a tier's files.

    Without a subcommand, this runs until you press Ctrl-C. What it does depends on whether a master's address is set.

    If none is set, it runs the local store, which the engines on this host find automatically. Engines that have no disk_dir of
    their own inherit this command's.

    If an address is set, it runs a storage node, which contributes global_segment_size bytes of memory to that master's store.
    The memory survives engine restarts; run the engines with mode standalone-store. Set ssd_tier_dir to turn on Mooncake's SSD
    tier, which also serves other hosts.

    The exit code is 1 if the store cannot start or another command stops it, and 2 for an invalid argument.
    """
    if context.invoked_subcommand is not None:
        if kv_transfer_config != DEFAULT:
            raise typer.BadParameter(f"write it after {context.invoked_subcommand}", param_hint="--kv-transfer-config")
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ENDS)  # first: Mooncake's threads must not take them either
    try:
        with told():
            settings = settings_of(kv_transfer_config)
            check_storage_node(settings)
            (_hold if settings.uses_local_store else _join)(settings, status_file)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)  # what is started later could not be ended else


def _join(settings: Settings, status_file: Path | None) -> None:
    for part in (daemon, disk, memory_server, owners, socket_server, ssd_folder):
        part.logger.setLevel(logging.WARNING)
    with daemon.joined(settings) as (own, guests), _status(status_file, own.owners.joined) as renew_status:
        _say_up(own.info(), "ends it")
        guests.run(renew_status)


def _hold(settings: Settings, status_file: Path | None) -> None:
    """The local store is a daemon, because it outlives this command."""
    attachment = ensure_local_store(settings, role="service")
    try:
        info = attachment.info
        with _status(status_file, attachment.alive) as renew_status:
            ending = f"lets it go: it ends {settings.embedded_linger_s:g} s after the last engine that uses it"
            remarks = list(differences(info, settings, "service"))
            if settings.has_auto_size:
                remarks.append(
                    "the memory grows when an engine starts with global_segment_size = 'auto'; set it there, too"
                )
            _say_up(_with_disk_checked(info, settings), ending, *remarks)
            while signal.sigpending().isdisjoint(ENDS):  # `sigtimedwait` invents a signal when a paused process goes on
                time.sleep(LOOK_S)
                renew_status()
                if not attachment.alive():
                    raise StoreError("local store", None, "somebody has ended it; start it again if it is needed")
            signal.sigwait(ENDS)
    finally:
        attachment.release()


def _with_disk_checked(info: DaemonInfo, settings: Settings) -> DaemonInfo:
    """The local store only remembers its disk tier, so the command sets the disk tier's limit, and looks at the disk tier."""
    if not info.disk or info.ssd_tier:
        return info
    if settings.disk_size and (tier := disk_tier(Storage(settings=settings, disk_dir=settings.disk_dir))):
        with contextlib.suppress(OSError):  # the check names the problem
            call_within("disk check", lambda: (tier.root / TOP).is_dir() and tier.open(), disk_check.TIMEOUT_S)
    return dataclasses.replace(info, disk_problem=disk_check.examine(Path(info.disk)).problem)


def _say_up(info: DaemonInfo, ending: str, *remarks: str) -> None:
    """One write, because a script may close the pipe after the first line."""
    up = f"the store is up; its master is at {info.master_address}. Ctrl-C {ending}"
    console.print("\n".join([up, info.describe(), *remarks, f"memory owners: {info.owners}"]))


@contextlib.contextmanager
def _status(file: Path | None, joined: Callable[[], bool]) -> Iterator[Callable[[], None]]:
    """Keeps the status file as long as the block lasts. Yields a function that renews the file."""
    if file is None:
        yield lambda: None
        return
    try:
        write_status(file, joined=joined(), now=real_time())
    except OSError as error:
        remedy = f"the file cannot be written ({error.strerror}); name a file in a writable directory"
        raise ConfigError("--status-file", str(file), remedy) from error

    def renew() -> None:
        with contextlib.suppress(OSError):  # a full disk must not end the store; the probe reports the old file
            write_status(file, joined=joined(), now=real_time())

    try:
        yield renew
    finally:
        file.unlink(missing_ok=True)


# -- the local store -------------------------------------------


def _local_settings(transfer_config: str) -> Settings:
    settings = settings_of(transfer_config)
    if not settings.uses_local_store:
        remedy = (
            "kvledger has not started this store, and does not manage it; unset the address to reach the local store"
        )
        raise settings.refusal("master_server_address", remedy)
    return settings


def _none_runs() -> typer.Exit:
    console.print("no store of this user runs here; an engine starts it, and so does `kvledger store`")
    return typer.Exit(1)


@store.command("status", hidden=True)
@store.command()
def show(kv_transfer_config: TransferConfig = DEFAULT, as_json: AsJson = False) -> None:
    """Show the address, size and usage of this host's store.

    The exit code is 1 if no store is running, and 2 for an invalid argument.
    """
    with told():
        settings = settings_of(kv_transfer_config)
        found = show_local_store(settings)
        if found is None and not as_json:
            raise _none_runs()
        if found is None:
            console.print(json.dumps({"running": False}))
            raise typer.Exit(1)
        # The figures of somebody else's master are those of all hosts.
        metrics = read_metrics(f"127.0.0.1:{found.metrics_port}") if settings.uses_local_store else None
        tiers = _disk_tiers(found, settings)
    used, on_disk = (
        None if metrics is None else int(metrics.get(name, 0))
        for name in ("allocated_bytes", "allocated_file_size_bytes")
    )
    disks = [_describe(tier) for tier in tiers]
    if found.ssd_tier or not tiers:
        disks.insert(
            0, found.describe_disk() + (f", {readable(on_disk)} used" if on_disk and not found.disk_problem else "")
        )
    else:
        on_disk = sum(tier.used_bytes for tier in tiers)
        found = dataclasses.replace(
            found,
            disk=tiers[0].path,
            disk_bytes=sum(tier.limit_bytes for tier in tiers),
            disk_problem=next((tier.problem for tier in tiers if tier.problem), ""),
        )
    if as_json:
        values = {
            "running": True,
            "address": found.master_address,
            "metrics_port": found.metrics_port or None,
            "memory_bytes": found.segment_bytes,
            "used_bytes": used,
            "disk": found.disk or None,
            "disk_bytes": found.disk_bytes or None,
            "disk_used_bytes": on_disk,
            "disk_problem": found.disk_problem or None,
            "folders": [dataclasses.asdict(tier) for tier in tiers],
            "ssd_tier": found.ssd_tier,
            "scanning": False,
            "owners": found.owners,
            "processes": found.users if settings.uses_local_store else None,
            "stays_s": found.stays_s if settings.uses_local_store else None,
            "log": found.log or None,
        }
        console.print(json.dumps(values))
        return
    lines: dict[str, object] = {
        "address": found.master_address,
        "memory": readable(found.segment_bytes) + ("" if used is None else f", {readable(used)} used"),
        "disk": f"\n{'':9}".join(disks),
        "owners": found.owners,
    }
    if settings.uses_local_store:
        users = _users(found)
        lines["used by"] = f"processes {users}" if users else "nobody"
        lines["stays"] = f"{found.stays_s / 60:.0f} min {'after the last of them' if users else 'from now on'}"
        lines["log"] = found.log or "none: its directory cannot be written"
    for name, value in lines.items():
        console.print(f"{name:8} {value}")


def _disk_tiers(info: DaemonInfo, settings: Settings) -> list[disk_check.State]:
    """The disk tiers of the local store's engines. The disk tier that the store passes on comes first."""
    if not settings.uses_local_store:
        return []
    in_use = {info.disk, *info.folders}
    states: list[disk_check.State] = []
    for root in stored_files.distinct(stored_files.local_store_disk_dirs(settings)):
        is_the_stores = bool(info.disk) and os.path.realpath(root) == os.path.realpath(info.disk)
        if is_the_stores and not info.ssd_tier:
            states.insert(0, disk_check.examine(root, info.disk_bytes))
        elif not is_the_stores and (str(root) in in_use or os.path.isdir(root / TOP)):
            states.append(disk_check.examine(root))
    return states


def _describe(tier: disk_check.State) -> str:
    size = f"{readable(tier.limit_bytes)} " if tier.limit_bytes else ""
    state = f": {tier.problem}" if tier.problem else f", {readable(tier.used_bytes)} used"
    kind = " (read-only)" if tier.is_read_only else ""
    return f"{size}in {tier.path}{kind}{state}"


store.command()(file_adoption.adopt)


@store.command()
def stop(kv_transfer_config: TransferConfig = DEFAULT) -> None:
    """Stop the local store now.

    The KV in memory is lost, but the disk tier keeps its files. An engine that is still running will start a new store. The
    command asks no question, and lists the processes that were still using the store.

    The exit code is 0 even if no store is running. It is 1 if a master is set or the store does not respond, and 2 for an invalid
    argument.
    """
    with told():
        settings = _local_settings(kv_transfer_config)
        try:
            found = show_local_store(settings)
        except OutdatedStoreError:
            found = None
        has_ended = stop_local_store(settings)
    where = f" at {found.master_address}" if found else ""
    console.print(f"the store{where} has ended" if has_ended else "no store runs here")
    if found is not None and found.users:
        console.print(_left_behind(found))


def _left_behind(info: DaemonInfo) -> str:
    """Who was using the store that has ended, and what follows for them. The daemon knows processes, not engines."""
    count = len(info.users)
    if count == 1:
        who = f"1 process was still using it ({_users(info)})"
    else:
        who = f"{count} processes were still using it ({_users(info)}); one engine may have several"
    return (
        f"{who}\nrunning engines keep serving, but have lost the KV in the store's memory, and will start a new store "
        "when they next need one; to free the memory, stop them first"
    )


def _users(info: DaemonInfo) -> str:
    return ", ".join(str(pid) if pid else "one in another container" for pid in info.users)


@store.command()
def resize(
    size: Annotated[str, typer.Argument(metavar="SIZE", help="The new size of the store's memory, such as 16GiB.")],
    kv_transfer_config: TransferConfig = DEFAULT,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation before emptying the store.")] = False,
) -> None:
    """Resize the local store's memory.

    Growing the store keeps its objects. Shrinking it empties the memory.

    The exit code is 1 if no local store is running or the size is rejected, and 2 for an invalid argument.
    """
    with told():
        settings = _local_settings(kv_transfer_config)
        asked = load_settings({"global_segment_size": size}, {})
        if asked.has_auto_size:
            remedy = (
                "only an engine knows its cache; name a size, or start an engine with KVLEDGER_GLOBAL_SEGMENT_SIZE=auto"
            )
            raise ConfigError("SIZE", size, remedy)
        wanted = asked.segment_bytes
        found = show_local_store(settings)
        if found is not None and wanted < found.segment_bytes and not yes:
            yes = typer.confirm(
                f"the store has {readable(found.segment_bytes)}; a smaller one begins empty. Continue?", abort=True
            )
        found = resize_local_store(settings, wanted, may_empty=yes)
        if found is None:
            raise _none_runs()
    console.print(f"the store has {readable(found.segment_bytes)}")
