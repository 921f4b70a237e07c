"""`kvledger clear`: removes one namespace from memory and disk tiers, and names each place from which it may come back.

The exit code is 1 if objects are known to stay. A place that the command cannot check gets a line that begins with "not final".
"""

import contextlib
import dataclasses
import os
import re
import shlex
from collections.abc import Sequence

import typer

from kvledger.cli import hidden, leftovers, masters, stored, stored_files
from kvledger.cli.common import console, error_console
from kvledger.errors import StoreError
from kvledger.keys import tag_in
from kvledger.local_store.attachment import show_local_store
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.native import MooncakeClient
from kvledger.runtime.times import LEASE_S
from kvledger.settings.config import Settings
from kvledger.settings.storage import Storage
from kvledger.tiers.interface import Selects


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Choices:
    """The command's options."""

    force: bool
    yes: bool
    timeout_s: float
    master_http: str | None
    old_master_http: str | None
    directories: dict[str, list[str]]
    """The directories that each flag names."""


def clear(namespace: str, given: Settings, choices: Choices) -> None:
    """With `force` this lists no keys, so it also works where the master's HTTP port is closed."""
    tags = stored.tags_read_by(given)
    namespace = namespace.removesuffix(tags[0])
    command = leftovers.Command("clear", f"{shlex.quote(namespace)} --force")
    selects, in_buckets = _selects(namespace, tags), _selects(namespace, [*tags, ""])
    failures: list[StoreError] = []
    removed = 0
    with contextlib.ExitStack() as stack:
        master_http = None if choices.force else choices.master_http
        files = stored_files.find(stack, given, choices.directories, master_http=master_http)
        stack.callback(_say_doubts, command, given, files)
        stores, listings = _reach(stack, given, choices, files, failures)
        _mind_other_tenants(stack, namespace, given, stores)
        is_blind = any(listing.is_blind for listing in listings)
        wanted = set() if choices.force or is_blind else _listed(namespace, tags, listings, files, failures)
        objects = hidden.Objects(wanted, hidden.known_secrets(listings[-1]) if wanted and listings else ())
        names = objects.by_name(wanted).keys()
        if not choices.yes:
            what = f"{len(names) or 'all'} objects of {namespace}" + (", also those in use" if choices.force else "")
            typer.confirm(f"remove {what}?", abort=True)
        with files.clearing():
            removed_files = files.remove(selects, in_buckets)
            for storage in stores:
                with masters.noting_failure(files, failures), masters.client(storage, transfers=False) as client:
                    pattern = _pattern(namespace, tags, storage)
                    listing = next((one for one in listings if one.storage is storage), None)
                    if listing is not None and is_blind:
                        removed += _clear_unlisted(client, pattern, listing, choices)
                    else:
                        removed += _clear_listed(client, pattern, len(wanted & listing.keys) if listing else 0, choices)
            # Counting removals would not do: meanwhile the master evicts objects, and engines save new objects.
            left = {key for one in listings for key in list_keys(one.port, host=one.host) if key in wanted}
        unseen = [text for listing in listings if (text := listing.unlisted())]
        staying = files.staying(selects)
        has_tier = files.has_running_tier() or any(map(leftovers.has_ssd_tier, stores))
        if not (wanted or removed or removed_files or has_tier or staying or unseen):
            masters.end_if_failed(failures)
            raise typer.BadParameter(f"the store has no object of {namespace!r}; `kvledger keys` lists the namespaces")
        if not failures and wanted:
            remaining = objects.by_name(left.union(*staying.values()))
            console.print(f"{len(names - remaining.keys())} of {len(names)} objects removed")
        elif not failures and stores:
            console.print(f"{removed} objects removed")
        leftovers.say_files(command, files, removed_files)
        if left:
            console.print("clients read or keep the other objects, or have stored them again; --force removes them all")
        unsure = [f"objects that are in use may stay unseen: {text}. --force removes them all" for text in unseen]
        for text in [*leftovers.staying(command, staying, has_ssd_tier=has_tier), *unsure]:
            console.print(f"but {text}", style="red")
    masters.end_if_failed(failures)
    if left or has_tier or staying or unseen:
        raise typer.Exit(1)


def _mind_other_tenants(stack: contextlib.ExitStack, namespace: str, given: Settings, stores: list[Storage]) -> None:
    """A master with tenants lets a client remove only the objects of its own tenant."""
    for storage in () if given.uses_local_store else stores:
        tenants = masters.tenants_if_told(storage)
        if tenants is not None and tag_in(namespace):
            raise typer.BadParameter(
                f"{namespace!r} belongs to another tenant; set KVLEDGER_TENANT_ID to that tenant's tenant_id"
            )
        if others := masters.other_tenants(given, tenants):
            stack.callback(error_console.print, f"not final: {others}", style="yellow")


def _selects(namespace: str, tags: Sequence[str]) -> Selects:
    return re.compile(stored.key_pattern(namespace, tags)).search


def _pattern(namespace: str, tags: Sequence[str], storage: Storage) -> str:
    """On a master with tenants, the tenantless keys that a tenant's client reaches are its own, from 0.8.0 or earlier."""
    has_tenants = "" not in tags and masters.tenants_if_told(storage) is not None
    return stored.key_pattern(namespace, [*tags, ""] if has_tenants else tags)


def _clear_listed(client: MooncakeClient, pattern: str, count: int, choices: Choices) -> int:
    return stored.remove_until(
        client, pattern, lambda removed: removed >= count, choices.timeout_s, force=choices.force
    )


def _clear_unlisted(client: MooncakeClient, pattern: str, listing: masters.Listing, choices: Choices) -> int:
    """Nobody can tell what is left, unless the tenant has nothing at all. So this goes on until a lease has run out."""
    timeout_s = min(choices.timeout_s, LEASE_S + stored.CLEAR_PAUSE_S)
    return stored.remove_until(client, pattern, lambda _: listing.is_blind and not listing.unlisted(), timeout_s)


def _reach(
    stack: contextlib.ExitStack,
    given: Settings,
    choices: Choices,
    files: stored_files.Files,
    failures: list[StoreError],
) -> tuple[list[Storage], list[masters.Listing]]:
    """Each store, and without `force` its keys."""
    if not choices.force and (given.old_master is None) != (choices.old_master_http is None):
        raise typer.BadParameter("--old-master-http HOST:PORT and a master's address 'OLD to NEW' need each other")
    # The old store comes first, because engines copy its objects to the new store.
    asked = [(Storage.at_master(given).old_store(), choices.old_master_http)] if given.old_master else []
    master_http = None if choices.force else choices.master_http
    if not masters.only_files(given, master_http, files):
        asked.append((masters.find(stack, given, master_http), master_http))
    if choices.force:
        return [storage for storage, _ in asked], []
    listings = []
    for storage, address in asked:
        with masters.noting_failure(files, failures):
            listings.append(masters.listing(storage, address))
    return [listing.storage for listing in listings], listings


def _listed(
    namespace: str,
    tags: Sequence[str],
    listings: list[masters.Listing],
    files: stored_files.Files,
    failures: list[StoreError],
) -> set[str]:
    """The namespace's keys in all stores and disk tiers."""

    def spaces_with(selects: Selects) -> dict[str, stored.Namespace]:
        in_memory = (key for listing in listings for key in listing.keys if selects(key))
        return stored.by_namespace(files.keys(selects).union(in_memory), tags)[0]

    spaces = spaces_with(_selects(namespace, tags))  # to parse the other namespaces' keys can take minutes
    if namespace not in spaces:
        masters.end_if_failed(failures)
        spaces = spaces_with(bool)
        raise typer.BadParameter(f"no namespace {namespace!r}; there are: {', '.join(sorted(spaces)) or 'none'}")
    return {*spaces[namespace].keys, *spaces[namespace].notes}


def _say_doubts(command: leftovers.Command, given: Settings, files: stored_files.Files) -> None:
    doubts = [*leftovers.doubts(command, given, files), *leftovers.missing(command, given, files)]
    info = show_local_store(given) if given.uses_local_store else None
    if info is not None and set(info.users) - {os.getpid()}:
        doubts.append(
            "other processes use the local store, and a running engine saves again what it has in its local prefix cache. "
            "If that KV is wrong, stop the engines, and clear once more"
        )
    for doubt in doubts:
        error_console.print(f"not final: {doubt}", style="yellow")
