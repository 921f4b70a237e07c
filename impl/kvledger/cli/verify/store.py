"""Which store the check uses, and how it leaves a production store as it was.

Without a master, the check starts a temporary local store. With a master it uses that master, so that the transport is checked,
too. Its objects then have a prefix of their own, fit into free memory, and are removed after each prompt.
The check's files lie in a subfolder of the user's `disk_dir`, so the check covers that file system, and touches no other file.
"""

import contextlib
import os
import secrets
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from kvledger.cli import stored
from kvledger.cli.doctor import round_trip
from kvledger.cli.verify.report import say
from kvledger.cli.verify.server import PREFIX
from kvledger.cli.verify.stopping import NotChecked, stop_if_wrong
from kvledger.errors import ConfigError, StoreError, without_password
from kvledger.keys import FORMATS
from kvledger.local_store.attachment import ensure_local_store
from kvledger.local_store.launch import modest_size
from kvledger.mooncake.host.memory import readable
from kvledger.mooncake.master_http import read_metrics
from kvledger.mooncake.master_metrics import EVICTS_FROM
from kvledger.mooncake.native import escaped
from kvledger.observe.store_watch import space_of
from kvledger.runtime import trust
from kvledger.settings.config import EXTRA_CONFIG, Settings, values_that_skip_no_hit
from kvledger.settings.secret_file import read_secrets
from kvledger.settings.storage import Storage
from kvledger.settings.transfer_config import ours, settings_in
from kvledger.tiers.kinds import disk_tier

SELF_TEST_BYTES = 64 << 20
"""Room for the objects with which an engine tests the store at its start."""
_WAYS_OUT = "add --private-store to check with a temporary store on this host, or --allow-eviction to use this master"

_TEMPORARY_STORE: dict[str, Any] = {
    "master_server_address": None,
    "mode": "embedded",
    "protocol": "tcp",
    "metadata_server": "P2PHANDSHAKE",
    "master_http": "auto",
    "tenant_id": "default",
    "preferred_segment": None,
    "enable_offload": False,
    "embedded_linger_s": 0,
}


def config_for_check(
    config: dict[str, Any], environ: Mapping[str, str], folder: Path, *, private: bool
) -> dict[str, Any]:
    """The user's configuration of the connector, with the few changes that the check needs.

    Other connectors under MultiConnector are left out: they would take the hits, and write into their own stores.

    Raises:
        ConfigError: a setting cannot be used.
    """
    settings, own = settings_in(config, environ), ours(config)
    if settings.write_policy == "write_back":
        say("the check uses write_policy = 'write_through', because it loads each prompt right after computing it")
    prefix = PREFIX + secrets.token_hex(8)
    disk = disk_tier(Storage.at_master(settings))
    if disk is not None and disk.is_read_only():
        say(f"the disk tier in {disk.root} is read-only, so the check leaves it out")
        disk = None
    if disk is not None:
        _require_trust(disk.root)
    disk_dir = None if disk is None else str(disk.root / prefix)
    extra = {
        **(own.get(EXTRA_CONFIG) or {}),
        **values_that_skip_no_hit(),
        "fixed_weights": True,  # the check's calls to the ranks would look like new weights
        "cache_prefix": prefix,
        "disk_dir": disk_dir,
    }
    if private or settings.uses_local_store:
        extra |= _TEMPORARY_STORE | {"embedded_dir": str(folder / "store")}
        if not (settings.uses_local_store or settings.rank_segment_bytes):
            extra["global_segment_size"] = Settings().global_segment_size
        elif settings.has_auto_size:  # the check saves a few prompts, perhaps beside a store that serves
            extra["global_segment_size"] = modest_size(Settings().segment_bytes)
    return {**own, "kv_role": "kv_both", EXTRA_CONFIG: extra}


def _require_trust(root: Path) -> None:
    """The engine would serve without such a directory, and the check would wait for its files in vain."""
    try:
        trust.check(root)
    except trust.UntrustedError as error:
        raise ConfigError("disk_dir", str(root), str(error)) from None
    except OSError:  # the engine reports every other fault of the place
        return


@contextlib.contextmanager
def own_folder(disk_dir: str | None) -> Iterator[None]:
    """The check's subfolder ends with the block, and so does the user's `disk_dir` if it is new and empty."""
    if disk_dir is None:
        yield
        return
    path = Path(disk_dir)
    new_parents = [parent for parent in path.parents if not os.path.exists(parent)]
    try:
        with contextlib.suppress(OSError):  # the checks of the settings say what is wrong with the place
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)  # as an engine would create it
        yield
    finally:
        shutil.rmtree(path, ignore_errors=True)
        for parent in new_parents:
            with contextlib.suppress(OSError):
                parent.rmdir()


class Store:
    """The store of the check. With `guarded`, no other object may have to make room."""

    def __init__(self, storage: Storage, *, guarded: bool) -> None:
        self.storage = storage
        self.temporary = storage.is_local
        self._guarded = guarded
        self._secrets = read_secrets(storage.settings)

    def describe(self) -> str:
        if self.temporary:
            return "a temporary local store"
        return f"the store at {without_password(self.storage.master)}, over {self.storage.settings.protocol}"

    def _memory(self) -> tuple[float, float] | None:
        """The capacity and the used bytes, if the master tells them."""
        address = self.storage.master_http
        if address is None:
            return None
        try:
            found = read_metrics(address)
        except StoreError:
            return None
        return found.get("total_capacity_bytes", 0.0), found.get("allocated_bytes", 0.0)

    def has_memory(self) -> bool:
        """Whether other processes are known to give the store memory."""
        memory = self._memory()
        return memory is not None and memory[0] > 0

    def room(self) -> int | None:
        """The bytes that the check may save. None if the master does not tell."""
        if (memory := self._memory()) is None:
            return None
        limits = [memory]
        if space := space_of(self.storage, None):  # the master also evicts when the tenant's quota is used up
            limits.append((space.capacity["memory"], space.used["memory"]))
        return max(0, min(int(EVICTS_FROM * size - (used if self._guarded else 0)) for size, used in limits))

    def check_room_at_start(self) -> None:
        """Like `check_room`. A store without memory has no objects to lose, and the engine may bring the memory."""
        if self._memory() is None or self.has_memory():
            self.check_room(SELF_TEST_BYTES)

    def check_room(self, needed: int) -> None:
        """Raises NotChecked if so many bytes could evict other objects."""
        if not self._guarded:
            return
        room, master = self.room(), without_password(self.storage.master)
        if room is None:
            raise NotChecked(
                f"the master at {master} does not tell how full it is, so the check might evict objects; check that the "
                f"master runs, and set KVLEDGER_MASTER_HTTP=HOST:PORT to its HTTP port. Or {_WAYS_OUT}"
            )
        if room < needed:
            raise NotChecked(
                f"the check needs {readable(needed)}, and the store at {master} may evict objects after {readable(room)}; "
                + _WAYS_OUT
            )

    def stored_prefix(self, prefix: str) -> str:
        """What stands in the keys for this `cache_prefix`."""
        return self._secrets[0].hide_text(prefix) if self._secrets else prefix

    def remove(self, prefix: str) -> None:
        """Remove the check's objects. Raises StoreError."""
        with stored.connected(self.storage.client(transfers=False)) as client:
            stored.remove(client, f"^(?:{'|'.join(FORMATS)})@{escaped(self.stored_prefix(prefix))}@", force=True)


@contextlib.contextmanager
def opened(config: dict[str, Any], environ: Mapping[str, str], *, allow_eviction: bool) -> Iterator[Store]:
    """The store that `config` names, tested. This may change the mode in `config`. A temporary store ends with the block.

    Raises:
        KvledgerError: the store cannot be used.
    """
    settings = settings_in(config, environ)
    with contextlib.ExitStack() as stack:
        if settings.uses_local_store:
            attachment = ensure_local_store(settings)
            stack.callback(attachment.stop)
            store = Store(attachment.storage(settings), guarded=False)
        else:
            store = Store(Storage.at_master(settings), guarded=not allow_eviction)
            store.check_room_at_start()
            if store.has_memory():
                # The master would put other engines' objects into this engine's memory, and they would end with the check.
                config[EXTRA_CONFIG]["mode"] = "standalone-store"
        stop_if_wrong(round_trip(settings_in(config, environ)))
        yield store
