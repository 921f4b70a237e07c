"""A folder whose volume is smaller than its `disk_size`."""

import os

import pytest

from kvledger.cli import disk_check
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.interface import Stored
from tests.support.volumes import small_volume

VOLUME = 4 << 20
FILES = VOLUME // 4096


def opened(root):
    folder = DiskTier(root, 100 * VOLUME)
    folder.open()
    return folder


def write(folder, numbers, namespace="ns"):
    keys = [f"kvl2@{namespace}@r0@g0@{number:08x}" for number in numbers]
    folder.write_all([Stored(key, memoryview(bytes(4000)), 4000) for key in keys])
    return keys


@pytest.fixture
def folder(tmp_path):
    with small_volume(tmp_path, VOLUME):
        yield opened(tmp_path)


@pytest.mark.parametrize("inodes", [10**6, 1500], ids=["bytes", "inodes"])
def test_no_write_of_eight_ranks_is_refused(tmp_path, inodes):
    with small_volume(tmp_path, VOLUME, inodes):
        ranks = [opened(tmp_path) for _ in range(8)]
        keys = []
        for turn in range(FILES // 2):
            keys += write(ranks[turn % 8], range(4 * turn, 4 * turn + 4))
        assert all(ranks[0].has_each(keys[-FILES // 4 :]))


def test_a_new_cache_prefix_gets_room_after_another_program_has_taken_the_last_byte(folder):
    old = write(folder, range(FILES // 2))
    with pytest.raises(OSError, match="No space"):
        (folder.root / "other").write_bytes(bytes(VOLUME))
    new = write(folder, range(4), "team@ns")
    assert all(folder.has_each(old[-FILES // 4 :] + new))
    assert disk_check.examine(folder.root).problem == ""


def test_the_first_write_into_an_earlier_releases_tier_gets_room_on_a_full_file_system(folder):
    write(folder, range(FILES // 2))
    with pytest.raises(OSError, match="No space"):
        (folder.root / "other").write_bytes(bytes(VOLUME))
    new = [Stored("kvl2@new@r0@g0@00", memoryview(bytes(4000)), 4000)]
    assert opened(folder.root).write_new(new) == new


def test_a_file_system_that_shows_deletions_late_does_not_lose_all_files(folder, monkeypatch):
    old = write(folder, range(FILES // 2))
    real = os.statvfs(folder.root)
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((*real[:3], 0, 0, *real[5:])))
    new = write(folder, [FILES])
    assert all(folder.has_each(old[-FILES // 4 :] + new))


def test_an_old_superseded_state_leaves_a_full_volume(folder):
    keys = [key for first in range(0, FILES, 4) for key in write(folder, range(first, first + 4))]
    state = keys[FILES // 2]
    assert folder.demote([state]) == 1
    assert not folder.has(state)
