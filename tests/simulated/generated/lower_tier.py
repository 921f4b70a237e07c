"""A set-up's further tier below the memory. It lasts as long as the fleet's process.

No engine writes a read-only tier or the old store. These tiers get the memory's objects just before a story empties the memory,
as if earlier engines had filled them. So the reference demands the same hits of every tier.

The tier is the tests' database, that database as a read-only tier, or the old store of an upgrade. Each story with a tier
ends with two more retries, the second on an empty memory.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from harness.cluster import running_master
from kvledger.keys import is_note
from kvledger.local_store.attachment import show_local_store
from kvledger.mooncake.master_http import list_keys
from kvledger.settings.loading import load_settings
from kvledger.tiers.interface import Rows, Stored
from kvledger.tiers.kinds import KINDS
from tests.simulated.published.client import STORE_BYTES
from tests.support.database import Database, database_file
from tests.support.stores import client_of, put_bytes


class LowerTier:
    """`kind` is a value of `Setup.tier`."""

    def __init__(self, kind: str, folder: Path) -> None:
        self._kind = kind
        self._store = show_local_store(load_settings({}, os.environ))
        self._memory = client_of(self._store.master_address)
        self._stack = contextlib.ExitStack()
        self.settings: dict[str, str] = {}
        """What the engines need for this tier."""
        if kind == "old store":
            master = self._stack.enter_context(running_master(folder))
            self._old = client_of(master.master_address, STORE_BYTES)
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
            self._database.clear("kvl")

    def fill_from_memory(self) -> None:
        if self._kind == "old store":
            for key, row, _ in self._blocks_in_memory():
                put_bytes(self._old, [key], bytes(row))
        elif self._kind == "read-only database":
            self._database.write_new(list(self._blocks_in_memory()))

    def _blocks_in_memory(self) -> Iterator[Stored]:
        """A full store may evict an object meanwhile."""
        keys = [key for key in list_keys(self._store.metrics_port) if key.startswith("kvl") and not is_note(key)]
        for key, (_, size, _) in zip(keys, self._memory.locate(keys), strict=True):
            rows = Rows.new(1, size)
            if size and self._memory.get([key], [[rows.address(0)]], [[size]]) == [size]:
                yield Stored(key, rows.memory, size)
