"""A set-up's further tier below the memory. It lasts as long as the fleet's process.

No engine writes a read-only tier or the old store. These tiers get the memory's objects just before a story empties the memory,
as if earlier engines had filled them. So the reference demands the same hits of every tier.

The tier is the tests' database, that database as a read-only tier, or the old store of an upgrade. Each story with a tier
ends with two more retries, the second on an empty memory.
"""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from harness.cluster import running_master
from kvledger.keys import HIDDEN
from kvledger.labels import label_in
from kvledger.local_store.attachment import show_local_store
from kvledger.mooncake.master_http import list_keys
from kvledger.settings.loading import load_settings
from kvledger.tiers.interface import Stored
from kvledger.tiers.kinds import KINDS
from kvledger_conformance.suite.kvledger import HiddenObjects
from tests.simulated.published.client import STORE_BYTES
from tests.simulated.published.trial import Objects
from tests.support.database import Database, database_file
from tests.support.stores import client_of, put_bytes


class LowerTier:
    """`kind` is a value of `Setup.tier`."""

    def __init__(self, kind: str, folder: Path, objects: Objects, hidden: HiddenObjects) -> None:
        self._kind, self._objects, self._hidden = kind, objects, hidden
        self._store = show_local_store(load_settings({}, os.environ))
        self._stack = contextlib.ExitStack()
        self.settings: dict[str, str] = {}
        """What the engines need for this tier."""
        self.options: list[str] = []
        """What the commands need."""
        self.is_disk = kind != "old store"
        if kind == "old store":
            master = self._stack.enter_context(running_master(folder))
            self._old = client_of(master.master_address, STORE_BYTES)
            self._old_port = master.metrics_port
            self.options = ["--old-master-http", f"127.0.0.1:{self._old_port}"]
            self.settings = {
                "master_server_address": f"{master.master_address} to {self._store.master_address}",
                "master_http": f"127.0.0.1:{self._store.metrics_port}",
                "mode": "standalone-store",
            }
        else:
            file = self._stack.enter_context(database_file(folder))
            self._database = Database(file)
            KINDS.append(lambda _settings, _join: Database(file, is_writable=kind == "database"))

    def empty(self) -> None:
        if self._kind == "old store":
            self._old.remove_by_prefix("kvl", force=True)
        else:
            self._database.clear(bool)

    def keys(self) -> list[str]:
        return [entry.key for entry in self._database.entries()] if self.is_disk else list_keys(self._old_port)

    def replace_without(self, is_erased: Callable[[str], bool]) -> int:
        """What an operator must do, because no command changes a read-only tier. Returns the number of objects that are gone."""
        return self._database.clear(is_erased) if self._kind == "read-only database" else 0

    def fill_from_memory(self) -> None:
        if self._kind == "old store":
            for name, data in self._objects.blocks():
                put_bytes(self._old, [name], data)
        elif self._kind == "read-only database":
            blocks = [(name, data) for name, data in self._objects.blocks() if not label_in(name).in_memory]
            self._database.write_new([self._for_tier(name, data) for name, data in blocks])

    def _for_tier(self, name: str, data: bytes) -> Stored:
        """Only `secret_file` encrypts the objects of a tier."""
        if name.startswith(f"kvl{HIDDEN}@"):
            name, data = self._hidden.plain_key(name), self._hidden.plain_bytes(name, data)
        return Stored(name, memoryview(data), len(data))
