"""Fills the store's memory and the folder with objects that nobody uses, as a day of serving does. No byte is moved."""

import os
from pathlib import Path

from harness.audit import store_client
from kvledger.ageing import goes_first
from kvledger.local_store.attachment import show_local_store
from kvledger.local_store.master import WATERMARK
from kvledger.mooncake.master_metrics import read_space
from kvledger.settings.loading import load_settings
from kvledger.tiers.disk.layout import SUBFOLDERS
from kvledger.tiers.disk.tier import DiskTier
from tests.simulated.published.client import STORE_BYTES

OBJECT_BYTES = 4 << 20


class Ballast:
    """If no ballast is `wanted`, this only removes the ballast of the set-up before."""

    def __init__(self, disk_dir: Path | None, *, wanted: bool) -> None:
        store = show_local_store(load_settings({}, os.environ))
        self._http = f"127.0.0.1:{store.metrics_port}"
        self._client = store_client(store.master_address)
        self._client.remove_all(True)
        self._is_wanted = wanted
        if wanted and disk_dir:
            _fill_folder(DiskTier(disk_dir, STORE_BYTES))
        self._written_before_first_story = None
        self._written_before_story = 0

    def begin_story(self) -> None:
        if not self._is_wanted:
            return
        space = read_space(self._http)
        for _ in range(int(WATERMARK * space.capacity["memory"] - space.used["memory"]) // OBJECT_BYTES):
            key = f"ballast-{os.urandom(8).hex()}"
            assert self._client.batch_put_session_start([key], [OBJECT_BYTES]) == [0]
            assert self._client.batch_put_session_end([key]) == [0]
        self._written_before_story = read_space(self._http).written
        self._written_before_first_story = self._written_before_first_story or self._written_before_story

    def states_may_be_old(self) -> bool:
        """Whether a story has written so much that its superseded states may go before the ballast."""
        if not self._is_wanted:
            return False
        written = read_space(self._http).written
        is_ballast_gone = written - self._written_before_first_story > WATERMARK * STORE_BYTES
        return is_ballast_gone or goes_first(written - self._written_before_story, WATERMARK * STORE_BYTES)


def _fill_folder(folder: DiskTier) -> None:
    """The files are sparse. The limit is just what they take, so the first write evicts."""
    folder.open()
    for number in range(STORE_BYTES // OBJECT_BYTES):
        key = f"kvl2@ballast@r0@g0@{number:08x}"
        folder.write(key, memoryview(b""), 0)
        os.truncate(folder.path(key), OBJECT_BYTES)
    folder._limit.correct(range(SUBFOLDERS))
