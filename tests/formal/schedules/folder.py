"""The simulated folder of a seeded schedule: its files are missing or wrong, and its reads fail, hang and end late."""

import errno

from kvledger.tiers.interface import Tier
from tests.formal.schedules.store import HANG_S, Transfer, block_of


class DiskTier(Tier):
    name = "disk"
    setting = "disk_dir"
    place = "the simulated folder"

    def __init__(self, run):
        self.run, self.store, self.rng = run, run.store, run.rng
        self.files: dict[int, bytes] = {}

    def add(self, block):
        """The lookup has found the block here. Now and then its file is gone since, or is wrong."""
        right, wrong = self.store.files(block)
        if (data := self.rng.choices([right, None, *wrong], weights=[16, 3, *[1] * len(wrong)])[0]) is not None:
            self.files[block] = data

    def has_each(self, keys):
        return [block_of(key) in self.files for key in keys]

    def read_each(self, keys, rows):
        return [self._read(key, rows.row(number), rows.address(number)) for number, key in enumerate(keys)]

    def _read(self, key, row, address):
        block, odds = block_of(key), self.store.odds
        self.run.check_call()
        transfer = Transfer("file", block, address, address, self.run.turns.current.number)
        self.store.moving.append(transfer)
        self.run.turns.sleep(self.rng.uniform(0, 2 * HANG_S if self.rng.random() < 2 * odds else 0.03))
        self.store.moving.remove(transfer)
        if block not in self.files:
            return FileNotFoundError()
        if self.rng.random() < odds:
            return OSError(errno.EIO, "the seed says so")
        data = self.files[block]
        row[: len(data)] = data
        return len(data)

    def remove(self, key):
        self.run.check_call()
        if self.files.pop(block_of(key)) == self.store.files(block_of(key))[0]:
            self.run.wrong(f"the right file of block {block_of(key)} is deleted")
