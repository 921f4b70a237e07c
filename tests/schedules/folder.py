"""The simulated folder of a seeded schedule: its files are missing or wrong, and its reads fail, hang and end late."""

import errno
from types import SimpleNamespace

from tests.schedules.store import HANG_S, Transfer, block_of


class Folder:
    """Has the methods of `kvledger.disk.folder.Folder` that a load calls."""

    root = "the simulated folder"
    distance = SimpleNamespace(each=lambda call, items, **_: [*map(call, items)])

    def __init__(self, run):
        self.run, self.store, self.rng = run, run.store, run.rng
        self.files: dict[int, bytes] = {}

    def add(self, block):
        """The lookup has found the block here. Now and then its file is gone since, or is wrong."""
        right = self.store.right(block)
        wrong = [right[:-9], bytes(len(right)), *self.store.forgeries(block)]
        if (data := self.rng.choices([right, None, *wrong], weights=[16, 3, *[1] * len(wrong)])[0]) is not None:
            self.files[block] = data

    def read_leading(self, _keys, _rows):
        return []

    def read_into(self, key, row):
        block, odds = block_of(key), self.store.odds
        self.run.check_call()
        transfer = Transfer("file", block, row.obj.ctypes.data, self.run.turns.current.number)
        self.store.moving.append(transfer)
        self.run.turns.sleep(self.rng.uniform(0, 2 * HANG_S if self.rng.random() < 2 * odds else 0.03))
        self.store.moving.remove(transfer)
        if block not in self.files:
            raise FileNotFoundError
        if self.rng.random() < odds:
            raise OSError(errno.EIO, "the seed says so")
        data = self.files[block]
        row[: len(data)] = data
        self.run.recorder.read_into_row(transfer.address, block, self.store.right(block))
        return len(data)

    def remove(self, key):
        self.run.check_call()
        if self.files.pop(block_of(key)) == self.store.right(block_of(key)):
            self.run.wrong(f"the right file of block {block_of(key)} is deleted")
