"""`kvledger clear`: removes one namespace from memory and disk tiers, and names each place from which it may come back.

The exit code is 1 if objects are known to stay. A place that the command cannot check gets a line that begins with "not final".
"""

import contextlib
import dataclasses
import os
import shlex
from collections.abc import Iterator, Sequence

import typer

from kvledger.cli import hidden, masters, stored, stored_files
from kvledger.cli.common import console, error_console
from kvledger.errors import StoreError
from kvledger.keys import tag_in
from kvledger.local_store import known_disk_tiers
from kvledger.local_store.attachment import show_local_store
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.native import MooncakeClient
from kvledger.observe.store_size import capacities
from kvledger.runtime.times import LEASE_S
from kvledger.settings.config import Settings
from kvledger.settings.storage import Storage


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
    failures: list[StoreError] = []
    removed = 0
    with contextlib.ExitStack() as stack:
        master_http = None if choices.force else choices.master_http
        files = stored_files.find(stack, given, choices.directories, master_http=master_http)
        stack.callback(_say_doubts, namespace, given, files)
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
            removed_files = files.remove(namespace)
            for storage in stores:
                with masters.noting_failure(files, failures), masters.client(storage, transfers=False) as client:
                    prefixes = _prefixes(namespace, tags, storage)
                    listing = next((one for one in listings if one.storage is storage), None)
                    if listing is not None and is_blind:
                        removed += _clear_unlisted(client, prefixes, listing, choices)
                    else:
                        removed += _clear_listed(
                            client, prefixes, len(wanted & listing.keys) if listing else 0, choices
                        )
            # Counting removals would not do: meanwhile the master evicts objects, and engines save new objects.
            left = {key for one in listings for key in list_keys(one.port, host=one.host) if key in wanted}
        unseen = [text for listing in listings if (text := listing.unlisted())]
        staying = files.staying(namespace)
        has_tier = files.has_running_tier() or any(map(_has_ssd_tier, stores))
        if not (wanted or removed or removed_files or has_tier or staying or unseen):
            masters.end_if_failed(failures)
            raise typer.BadParameter(f"the store has no object of {namespace!r}; `kvledger keys` lists the namespaces")
        if not failures and wanted:
            remaining = objects.by_name(left.union(*staying.values()))
            console.print(f"{len(names - remaining.keys())} of {len(names)} objects removed")
        elif not failures and stores:
            console.print(f"{removed} objects removed")
        _say_rest(namespace, files, removed_files, has_left=bool(left), has_tier=has_tier)
        for place, keys in staying.items():
            console.print(
                f"but {len(keys)} files stay in the read-only disk tier {place}, and engines load them again. Replace that "
                f"directory, or run this where it can be written: {_command(namespace)} --disk-dir DIR",
                style="red",
            )
        for text in unseen:
            console.print(f"but objects that are in use may stay unseen: {text}. --force removes them all", style="red")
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


def _prefixes(namespace: str, tags: Sequence[str], storage: Storage) -> tuple[str, ...]:
    """On a master with tenants, the tenantless keys that a tenant's client reaches are its own, from 0.8.0 or earlier."""
    has_tenants = "" not in tags and masters.tenants_if_told(storage) is not None
    return stored.key_prefixes(namespace, [*tags, ""] if has_tenants else tags)


def _clear_listed(client: MooncakeClient, prefixes: Sequence[str], count: int, choices: Choices) -> int:
    return stored.remove_until(
        client, prefixes, lambda removed: removed >= count, choices.timeout_s, force=choices.force
    )


def _clear_unlisted(client: MooncakeClient, prefixes: Sequence[str], listing: masters.Listing, choices: Choices) -> int:
    """Nobody can tell what is left, unless the tenant has nothing at all. So this goes on until a lease has run out."""
    timeout_s = min(choices.timeout_s, LEASE_S + stored.CLEAR_PAUSE_S)
    return stored.remove_until(client, prefixes, lambda _: listing.is_blind and not listing.unlisted(), timeout_s)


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

    def spaces_with(prefixes: tuple[str, ...]) -> dict[str, stored.Namespace]:
        in_memory = (key for listing in listings for key in listing.keys if key.startswith(prefixes))
        return stored.by_namespace(files.keys(prefixes).union(in_memory), tags)[0]

    spaces = spaces_with(stored.key_prefixes(namespace, tags))  # to parse the other namespaces' keys can take minutes
    if namespace not in spaces:
        masters.end_if_failed(failures)
        spaces = spaces_with(("",))
        raise typer.BadParameter(f"no namespace {namespace!r}; there are: {', '.join(sorted(spaces)) or 'none'}")
    return {*spaces[namespace].keys, *spaces[namespace].notes}


def _has_ssd_tier(storage: Storage) -> bool:
    """The master knows. Without its HTTP port, only the setting tells."""
    tiers = capacities(storage)
    return "disk" in tiers if tiers else storage.settings.enable_offload


def _say_rest(namespace: str, files: stored_files.Files, removed_files: int, *, has_left: bool, has_tier: bool) -> None:
    if places := " and ".join(tier.place for tier in files.writable):
        console.print(f"{removed_files} files removed from {places}")
        console.print(
            "if another store shares the disk tier and has these objects in memory, its engines write them again; "
            "stop that store, and clear once more"
        )
    if has_left:
        console.print("clients read or keep the other objects, or have stored them again; --force removes them all")
    if has_tier:
        console.print(
            "but files remain in Mooncake's SSD tier, and bring the objects back when a store or the master restarts. Stop "
            f"each store that has a disk, and run this on its host: {_command(namespace)} --ssd-tier-dir DIR",
            style="red",
        )


def _say_doubts(namespace: str, given: Settings, files: stored_files.Files) -> None:
    for doubt in _doubts(given, files, again=f"{_command(namespace)} --disk-dir"):
        error_console.print(f"not final: {doubt}", style="yellow")


def _doubts(given: Settings, files: stored_files.Files, *, again: str) -> Iterator[str]:
    """The places that this command cannot check, each with its remedy."""
    unlocked = [tier.place for tier in files.unlocked]
    if given.old_master:
        unlocked.append("the old store")
    for place in unlocked:
        yield f"{place} has no lock, so an engine may have copied objects meanwhile. Stop the engines, and clear once more"
    if not given.uses_local_store:
        yield (
            "a master does not know the disk tiers of its engines, and an engine with disk_dir loads the objects from its "
            f"files again. Run this wherever such a disk tier is mounted, with the same master: {again} DIR"
        )
        return
    for root in files.missing:
        note = known_disk_tiers.note_of(known_disk_tiers.notes_directory(given), str(root))
        yield (
            f"an engine has used the disk tier in {root}, which is not here now. Run this where the directory is mounted: "
            f"{again} {shlex.quote(str(root))}. If you have deleted the directory, also delete its note {note}"
        )
    info = show_local_store(given)
    if info is not None and set(info.users) - {os.getpid()}:
        yield (
            "other processes use the local store, and a running engine saves again what it has in its local prefix cache. "
            "If that KV is wrong, stop the engines, and clear once more"
        )


def _command(namespace: str) -> str:
    return f"kvledger clear {shlex.quote(namespace)} --force"
