"""`kvledger secret adopt`: encrypts the plain objects of a running store. `mooncake/conversion.py` does the work."""

import contextlib
from pathlib import Path
from typing import Annotated

import typer

from kvledger.cli import leftovers, masters
from kvledger.cli.common import DEFAULT, TransferConfig, console, fail, settings_of, told
from kvledger.keys import KeySpace, parse_key, tag_in
from kvledger.local_store.attachment import show_local_store
from kvledger.local_store.store_secret import with_store_secrets
from kvledger.mooncake.ssd_files import buckets_in
from kvledger.mooncake.ssd_folder import folders_in
from kvledger.runtime.clock import running_time
from kvledger.settings.config import Settings
from kvledger.settings.secret_file import check_can_encrypt

PROGRESS_EVERY_S = 5.0


def adopt(
    kv_transfer_config: TransferConfig = DEFAULT,
    master_http: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="The address of the master's HTTP (metrics) port. Default: the master_http setting.",
        ),
    ] = None,
    namespace: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help="Convert only this namespace, as `kvledger keys` shows it. Can be repeated."),
    ] = None,
    only_at: Annotated[str | None, typer.Option(metavar="HOST:PORT", hidden=True)] = None,
) -> None:
    """Encrypt the unencrypted objects in the store with store_secret.

    Run it once after an upgrade, with the engines' settings, and only if you trust everybody who could reach the store until
    now. Engines with the secret then hit these objects, and engines without it no longer do. The command is safe to interrupt
    and repeat.

    The exit code is 1 if the settings have no store_secret, the store fails, or the master cannot list the tenant's objects. It
    is 2 for an invalid argument.
    """
    # These need NumPy, which would slow the start of every other command.
    from kvledger.mooncake.conversion import CONVERTED, DAMAGED, GONE, Conversion, plain_keys
    from kvledger.mooncake.encrypted import encrypted
    from kvledger.worker.memory.intact import IntactCheck

    with told(), contextlib.ExitStack() as stack:
        settings = settings_of(kv_transfer_config)
        check_can_encrypt(settings)
        storage = masters.find(stack, settings, None if settings.uses_local_store else master_http)
        if only_at not in (None, storage.master):
            fail(f"the store at {only_at} has ended, so nothing was converted")
        secrets = with_store_secrets(storage).store_secrets[:1]
        if not secrets:
            remedy = "name the engines' secret file in store_secret; with secret_file or direct transfers, nothing can be adopted"
            raise settings.refusal("store_secret", remedy)
        listing = masters.listing(storage, master_http)
        if unlisted := listing.unlisted():
            fail(
                f"{unlisted}, so they cannot be converted; its engines hit only the disk tier until they have saved again"
            )
        keys = [key for key in plain_keys(sorted(listing.keys)) if not namespace or _names_of(key) & set(namespace)]
        console.print(f"encrypting {len(keys)} objects with secret {secrets[0].fingerprint}")
        client = stack.enter_context(masters.client(storage, settings.local_buffer_size))
        space = KeySpace(namespace="none", store_secrets=secrets)
        conversion = Conversion(client, encrypted(client, space, settings), client.sizes, IntactCheck())
        told_at, counts = running_time(), conversion.counts
        for _ in conversion.run(keys):
            if running_time() > told_at + PROGRESS_EVERY_S:
                told_at = running_time()
                console.print(f"{counts.total()} of {len(keys)} objects are done")
        _delete_plain_files(settings, conversion.converted)
    console.print(f"encrypted {counts[CONVERTED]} objects")
    if counts[GONE]:
        console.print(f"{counts[GONE]} objects were evicted before their turn, or could not be read")
    if counts[DAMAGED]:
        console.print(
            f"{counts[DAMAGED]} objects stay unencrypted and unused, because their checksums do not prove them"
        )
    if not storage.is_local and leftovers.has_ssd_tier(listing.storage):
        console.print(
            "the storage nodes keep the plain files of their SSD tier until these are evicted, and serve them to anybody "
            "after a restart; to remove them now, stop each node and empty its ssd_tier_dir, which loses all its objects"
        )
    if others := masters.other_tenants(settings, listing.tenants):
        console.print(f"not converted: {others.partition('. Set ')[0]}")


def _names_of(key: str) -> set[str]:
    """The name of the key's namespace, with and without its tenant."""
    parsed = parse_key(key)
    name = "@".join(filter(None, (parsed.cache_prefix, parsed.namespace)))
    return {name, name.removesuffix(tag_in(name))}


def _delete_plain_files(settings: Settings, converted: set[str]) -> None:
    """Mooncake keeps the file of a removed object, and would serve it again to anybody after the store's next start."""
    info = show_local_store(settings) if settings.uses_local_store else None
    if info is None or not info.ssd_tier:
        return
    for folder in folders_in(Path(info.disk)):
        for bucket in buckets_in(folder):
            with contextlib.suppress(OSError, ValueError):  # Mooncake is writing or deleting it
                if all(one.key in converted for one in bucket.objects()):
                    bucket.delete()
