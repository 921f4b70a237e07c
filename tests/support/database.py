"""A third tier, on SQLite. kvledger knows nothing of it, so it shows that a tier is one class and one entry of `KINDS`."""

import contextlib
import json
import sqlite3
from collections.abc import Iterator, Sequence
from errno import EIO
from pathlib import Path

from kvledger.tiers.interface import Answer, Entry, Rows, Stored, Tier


class Database(Tier):
    name = "database"
    setting = "database_file"

    def __init__(self, file: Path, *, is_writable: bool = True) -> None:
        self.place = str(file)
        self.is_writable = is_writable

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        try:
            with contextlib.closing(sqlite3.connect(self.place, timeout=60)) as database, database:
                yield database
        except sqlite3.Error as error:
            raise OSError(EIO, str(error)) from error

    def has_each(self, keys: Sequence[str]) -> list[bool]:
        query = "SELECT json_group_array(key) FROM objects WHERE key IN (SELECT value FROM json_each(?))"
        with self._transaction() as database:
            found = set(json.loads(database.execute(query, [json.dumps(keys)]).fetchone()[0]))
        return [key in found for key in keys]

    def read_each(self, keys: Sequence[str], rows: Rows) -> list[Answer]:
        answers: list[Answer] = [FileNotFoundError(key) for key in keys]
        with self._transaction() as database:
            for number, key in enumerate(keys):
                for (data,) in database.execute("SELECT data FROM objects WHERE key = ?", [key]):
                    rows.row(number)[: len(data)] = data[: rows.pitch]
                    answers[number] = len(data)
        return answers

    def write_new(self, objects: Sequence[Stored], *, durable: bool = False) -> Sequence[Stored]:
        insert = "INSERT OR IGNORE INTO objects VALUES (?, ?)"
        with self._transaction() as database:
            database.execute(f"PRAGMA synchronous = {'FULL' if durable else 'OFF'}")
            return [one for one in objects if database.execute(insert, [one.key, one.row[: one.size]]).rowcount]

    def remove(self, key: str) -> None:
        with self._transaction() as database:
            database.execute("DELETE FROM objects WHERE key = ?", [key])

    def entries(self) -> list[Entry]:
        with self._transaction() as database:
            return [Entry(*row) for row in database.execute("SELECT key, length(data) FROM objects")]


@contextlib.contextmanager
def database_file(folder: Path) -> Iterator[Path]:
    """A file with the table. One connection stays open, because SQLite locks the file when the last connection closes."""
    file = folder / "objects.sqlite"
    with contextlib.closing(sqlite3.connect(file)) as database:
        database.execute("PRAGMA journal_mode = WAL")  # no read waits for a write
        database.execute("CREATE TABLE IF NOT EXISTS objects (key TEXT PRIMARY KEY, data BLOB)")
        yield file
