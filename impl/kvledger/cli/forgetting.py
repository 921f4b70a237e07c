"""`kvledger forget`: removes one customer's objects, or the expired ones, from all namespaces and tiers.

It looks at each key of each place once. The exit code is 1 if objects are known to stay, or if the command has seen objects that
may be the customer's. Like `clear`, it begins a line with "not final" for each place that it cannot check.
"""

import contextlib
import dataclasses
import time
from typing import Annotated

import typer

from kvledger.cli import leftovers, masters, stored, stored_files
from kvledger.cli.common import DEFAULT, TransferConfig, console, error_console, salt_of, settings_of, told
from kvledger.cli.place_options import DiskDir, MasterHttp, OldMasterHttp, SsdTierDir, named_directories
from kvledger.cli.selections import Customer, Expired
from kvledger.errors import StoreError, without_password
from kvledger.keys import FORMATS, SIGNAL_GROUP, group_in, tenant_tag
from kvledger.local_store.attachment import store_directory
from kvledger.local_store.own_secret import OwnSecret
from kvledger.local_store.store_secret import with_store_secrets
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code, describe
from kvledger.runtime.clock import real_time
from kvledger.runtime.times import FORGET_POLL_S, FORGET_SIGNAL_S
from kvledger.secret import Secret
from kvledger.settings.config import Settings
from kvledger.settings.secret_file import read_secrets, read_store_secrets
from kvledger.settings.storage import Storage

KEYS_PER_CALL = 4096
_PAUSE_S = FORGET_POLL_S / 2
OUT_OF_REACH = (
    "not reached: the local prefix cache of running engines, from which a further request with this salt saves the KV "
    "again; saves that are still on their way; request logs (record_dir); and objects of kvledger 0.9.0 or earlier, "
    "which have no label. Restart the engines and forget once more, delete the logs, and `kvledger clear` the "
    "namespaces that 0.9.0 has used"
)
WITHOUT_DEADLINE = "not reached: objects that were stored without max_age_s; `kvledger clear` removes their namespaces"


def forget(
    cache_salt: Annotated[
        str | None,
        typer.Option(
            metavar="SALT",
            help="Remove the KV of the requests with this cache_salt. Give - to read it from standard input, "
            "where other users cannot see it.",
        ),
    ] = None,
    expired: Annotated[bool, typer.Option("--expired", help="Remove the KV that is older than its max_age_s.")] = False,
    kv_transfer_config: TransferConfig = DEFAULT,
    master_http: MasterHttp = None,
    old_master_http: OldMasterHttp = None,
    disk_dir: DiskDir = None,
    ssd_tier_dir: SsdTierDir = None,
) -> None:
    """Remove one customer's KV, or expired KV.

    The command covers all namespaces, in memory and in the disk tier, and also removes objects that are kept. With a tenant_id,
    it removes only that tenant's objects. Run it with the engines' settings, because it needs their secret to recognize a
    customer. Stop the customer's requests first.

    It finds disk tiers as `kvledger clear` does, and prints a line that begins with "not final" for each place that it cannot
    check.

    The exit code is 1 if some objects remain or may remain unseen, if a clock is wrong, or if the store does not respond. It is 2
    for an invalid argument, or if there is neither a store nor a disk tier.
    """
    if expired == (cache_salt is not None):
        raise typer.BadParameter("give either --cache-salt SALT or --expired")
    if cache_salt == "":
        raise typer.BadParameter(
            "it is empty, and so names no customer; give the requests' salt", param_hint="--cache-salt"
        )
    with told():
        directories = named_directories(disk_dir, ssd_tier_dir)
        remove(
            cache_salt and salt_of(cache_salt),
            settings_of(kv_transfer_config),
            directories,
            master_http,
            old_master_http,
        )


@dataclasses.dataclass
class _Outcome:
    """What the command has done, and what it must tell."""

    objects: int = 0
    gaps: list[str] = dataclasses.field(default_factory=list)
    """Each makes the command fail."""
    doubts: list[str] = dataclasses.field(default_factory=list)


def remove(
    cache_salt: str | None,
    given: Settings,
    directories: dict[str, list[str]],
    master_http: str | None = None,
    old_master_http: str | None = None,
) -> None:
    """Remove this customer's objects, or without a salt the expired ones. Raises `typer.Exit` if that is not complete."""
    # The remedies do not repeat the salt, because the output may end up in a log.
    command = leftovers.Command("forget", "--expired" if cache_salt is None else "--cache-salt SALT")
    outcome, failures = _Outcome(), list[StoreError]()
    with contextlib.ExitStack() as stack:
        files = stored_files.find(stack, given, directories, master_http=master_http)
        # The old store comes first, because engines copy its objects to the new store.
        stores = [(Storage.at_master(given).old_store(), old_master_http)] if given.old_master else []
        if not masters.only_files(given, master_http, files):
            stores.append((masters.find(stack, given, master_http), master_http))
        store, tenant = stores[-1][0] if stores else None, _tenant(given)
        selection = Customer(cache_salt, _secrets(given, store, files)) if cache_salt else Expired(given.max_age_s)
        clients = []
        for storage, address in stores:
            with masters.noting_failure(files, failures):
                clients.append((stack.enter_context(masters.client(storage, transfers=False)), storage, address))
        if clients and isinstance(selection, Customer) and not _tell_engines(clients[-1][0], selection.signals(tenant)):
            outcome.doubts.append(
                "the store took no note for the engines, so those with write_back may save the KV again"
            )
        with files.clearing():
            removed_files = files.remove(selection.selects(tenant), in_buckets=selection.selects(""))
            for client, storage, address in clients:
                with masters.noting_failure(files, failures):
                    _remove_from_memory(client, storage, address, selection, outcome)
        has_ssd_tier = files.has_running_tier() or any(leftovers.has_ssd_tier(storage) for storage, _ in stores)
        outcome.gaps += leftovers.staying(command, files.staying(selection.selects(tenant)), has_ssd_tier=has_ssd_tier)
        outcome.gaps += leftovers.missing(command, given, files)
        outcome.gaps += selection.gaps()
        outcome.doubts += leftovers.doubts(command, given, files)
    if stores and not failures:
        console.print(f"{outcome.objects} objects removed from the store's memory")
    leftovers.say_files(command, files, removed_files)
    if cache_salt and not (outcome.objects or removed_files or outcome.gaps or failures):
        console.print("nothing of this customer was stored; if you expected something, check the salt", style="yellow")
    console.print(OUT_OF_REACH if cache_salt else WITHOUT_DEADLINE)
    for doubt in outcome.doubts:
        error_console.print(f"not final: {doubt}", style="yellow")
    for gap in outcome.gaps:
        console.print(f"but {gap}", style="red")
    masters.end_if_failed(failures)
    if outcome.gaps:
        raise typer.Exit(1)


def _secrets(given: Settings, store: Storage | None, files: stored_files.Files) -> tuple[Secret, ...]:
    """All secrets that the settings name. A local store that has stopped has left its own, perhaps beside its SSD tier."""
    if store is not None and store.is_local:
        return (*read_secrets(given), *with_store_secrets(store).store_secrets)
    roots = [None, *(disk.root for disk in files.disk_tiers)] if given.uses_own_secret else []
    left = {material for root in roots for material in OwnSecret(store_directory(given), root).in_files()}
    return (*read_secrets(given), *read_store_secrets(given), *map(Secret, left))


def _tell_engines(client: StoreClient, signals: list[str]) -> bool:
    """Show the signals of `scheduler/forgotten.py` for a while. False if the store has not taken them all that time.

    They are put again and again, because a full store evicts, and a second command removes the signals that they share.
    """
    shown, deadline = 0, real_time() + 3 * FORGET_SIGNAL_S
    try:
        while shown * _PAUSE_S < FORGET_SIGNAL_S and real_time() < deadline:
            are_taken = all(client.put_empty(key) in (Code.OK, Code.OBJECT_ALREADY_EXISTS) for key in signals)
            shown += are_taken
            time.sleep(_PAUSE_S)
    finally:
        client.remove(signals[-1:])
        client.remove(signals[:-1])
    return shown * _PAUSE_S >= FORGET_SIGNAL_S


def _remove_from_memory(
    client: StoreClient,
    storage: Storage,
    master_http: str | None,
    selection: Customer | Expired,
    outcome: _Outcome,
) -> None:
    """A list of the keys also shows other secrets, so the master's own search serves only where there is no list."""
    listing, tenant = None, _tenant(storage.settings)
    if master_http or storage.master_http:
        with contextlib.suppress(StoreError):
            listing = masters.listing(storage, master_http)
    if listing is not None and (others := masters.other_tenants(storage.settings, listing.tenants)):
        (outcome.doubts if "tenant_id" in storage.settings.sources else outcome.gaps).append(others)
    if listing is not None and not listing.is_blind:
        keys = list(filter(selection.selects(tenant), listing.keys))
        removed = _remove_listed(client, keys)
        outcome.objects += sum(group_in(key) != SIGNAL_GROUP for key in removed)
        # The list may be another master's, and it cuts a key whose cache_prefix has a line break.
        if not keys or (removed and all(key.partition("@")[0] in FORMATS for key in keys)):
            return
    found = stored.remove(client, selection.pattern(tenant), force=True)
    outcome.objects += found
    if isinstance(selection, Customer):
        (outcome.doubts if found else outcome.gaps).append(
            f"the master at {without_password(storage.master)} gave no list of this tenant's keys that fits, so objects "
            "under another secret would stay unseen. Check that the command has the engines' secret and tenant_id, and "
            "the right --master-http"
        )


def _remove_listed(client: StoreClient, keys: list[str]) -> list[str]:
    """Returns the keys that the store still had. Raises StoreError."""
    removed = []
    for first in range(0, len(keys), KEYS_PER_CALL):
        some = keys[first : first + KEYS_PER_CALL]
        codes = client.remove(some)
        if failure := next((code for code in codes if code not in (Code.OK, Code.OBJECT_NOT_FOUND)), 0):
            raise StoreError("remove", failure, f"{describe(failure)}; repeat the command")
        removed += [key for key, code in zip(some, codes, strict=True) if code == Code.OK]
    return removed


def _tenant(given: Settings) -> str:
    """No pattern matches only the tenantless keys, so a tenant that reads those forgets for all tenants that it sees."""
    return "" if given.read_tenantless else tenant_tag(given.tenant_id)
