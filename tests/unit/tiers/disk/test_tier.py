"""A real folder: its format, its limit, its permissions, and writers that share it or are killed."""

import ctypes
import errno
import fcntl
import mmap
import os
import random
import shutil
import signal
import stat
import struct
import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import psutil
import pytest

from kvledger.cli import disk_check
from kvledger.errors import ConfigError
from kvledger.runtime import place
from kvledger.runtime.background import call_in_thread
from kvledger.tiers.disk import tier as module
from kvledger.tiers.disk.read_loop import read_files
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.disk.usage import OWN_BYTES, cost
from kvledger.tiers.kinds import disk_tier
from tests.support.limits import HANG_S
from tests.support.storage import storage_of
from tests.support.watched import file_of

LIMIT, SIZE = 16 << 20, 65_552


def key(number, prefix=""):
    return f"kvl2@{prefix}{'@' * bool(prefix)}0123456789abcdef@r0of1@g0@{number:064x}"


def row(seed=0, size=SIZE):
    memory = memoryview(mmap.mmap(-1, size + 4096))
    memory[:size] = random.Random(seed).randbytes(size)
    return memory


def taken(root):
    """As `du` counts."""
    return int(subprocess.run(["du", "-sB1", root], check=False, capture_output=True, text=True).stdout.split()[0])


@pytest.fixture
def folder(tmp_path):
    made = DiskTier(tmp_path / "disk", LIMIT)
    made.open()
    return made


def test_format_1_has_these_paths(folder):
    """Later releases must find these files. The figures are from `gzip` and `sha256sum`."""
    for prefix, path in (("", "da/kvl2@"), ("team", "5c/kvl2@ca8b22d0db83a22db163b560b3e4e515@")):
        folder.write(key(1, prefix), row(), SIZE)
        name = f"kvledger-files-1/{path}0123456789abcdef@r0of1@g0@{1:064x}"
        assert (folder.root / name).read_bytes() == row()[:SIZE]


@pytest.mark.parametrize("offset", [0, 1], ids=["at a page", "not at a page"])
@pytest.mark.parametrize("has_direct", [True, False])
def test_a_file_has_exactly_the_objects_bytes(folder, monkeypatch, offset, has_direct):
    real = fcntl.fcntl

    def without_direct(file, command, flags):
        if flags & os.O_DIRECT:
            raise OSError(errno.EINVAL, "no O_DIRECT")
        return real(file, command, flags)

    monkeypatch.setattr(fcntl, "fcntl", real if has_direct else without_direct)
    source, target = row(1)[offset:], row(2)[offset:]
    folder.write(key(1), source, SIZE)
    assert folder.read_into(key(1), target) == SIZE
    assert target[:SIZE] == source[:SIZE] == file_of(folder, key(1))
    assert folder.read_into(key(1), memoryview(bytearray(10))) == SIZE


@pytest.mark.parametrize("prefix", ["../../x", "a@b", "/", "ü" * 5000, "x\n\0y"], ids=range(5))
def test_users_text_never_becomes_a_path(folder, prefix):
    folder.write(key(1, prefix), row(), SIZE)
    folder.write(key(1), row(), SIZE)
    assert {entry.key for entry in folder.entries()} == {key(1, prefix), key(1)}
    assert os.listdir(folder.root.parent) == ["disk"]
    assert folder.clear(lambda key: key.startswith(f"kvl2@{prefix}@")) == 1
    assert (folder.has(key(1, prefix)), folder.has(key(1))) == (False, True)


class TestLimit:
    @pytest.mark.parametrize(
        ("size", "limit"), [(SIZE, LIMIT), (4000, LIMIT // 4)], ids=["seen whole", "seen in samples"]
    )
    def test_a_prompt_in_use_outlives_the_traffic_around_it(self, tmp_path, monkeypatch, size, limit):
        monkeypatch.setattr("kvledger.tiers.disk.limit.SAMPLE_FILES", 256)  # the limits hold about 230 and 700 files
        (folder := DiskTier(tmp_path, limit)).open()
        hot, memory = [key(number) for number in range(20)], row()
        for one in hot:
            folder.write(one, memory, size)
        for number in range(100, 100 + 3 * limit // (2 * size)):
            folder.write(key(number), memory, size)
            if number % 100 == 0:
                assert all(map(folder.touch, hot))
        assert all(map(folder.has, hot))
        assert not folder.has(key(100))
        assert 0.85 * limit < taken(folder.root) <= limit

    def test_only_kvledgers_files_are_deleted(self, folder):
        folder.write(key(0), row(), SIZE)
        foreign = [folder.root / "notes.txt", folder.root / os.path.dirname(folder.path(key(0))) / "notes.txt"]
        foreign.append(folder.root / "kvledger-files-1/new/notes.txt")
        for path in foreign:
            path.touch()
            os.utime(path, (0, 0))
        folder.open()
        for number in range(1, 20):
            folder.write(key(number), row(0, 1 << 20), 1 << 20)
        folder.clear(bool)
        assert all(path.exists() for path in foreign)

    def test_the_last_limit_that_somebody_sets_holds_for_all(self, folder):
        DiskTier(folder.root, 2 * LIMIT).open()
        (without := DiskTier(folder.root)).open()
        assert folder.usage()[1] == without.usage()[1] == 2 * LIMIT

    def test_a_folder_far_above_a_new_limit_takes_new_files_and_comes_down(self, tmp_path):
        (large := DiskTier(tmp_path, 4 * LIMIT)).open()
        for number in range(900):
            large.write(key(number), row(), SIZE)
        (small := DiskTier(tmp_path, LIMIT)).open()
        for number in range(1000, 1005):
            small.write(key(number), row(), SIZE)
        assert small.has(key(1000))
        assert taken(tmp_path) <= LIMIT

    def test_the_folder_leaves_half_of_the_inodes(self, folder, monkeypatch):
        real, inodes = os.statvfs(folder.root), 600

        def few_inodes(_):
            free = inodes - sum(len(folders) + len(files) for _, folders, files in os.walk(folder.root))
            return os.statvfs_result((*real[:5], inodes, free, free, *real[8:]))

        monkeypatch.setattr(os, "statvfs", few_inodes)
        for number in range(250):
            folder.write(key(number), row(0, 16), 16)
        assert folder.has(key(249))
        assert few_inodes(None).f_favail >= inodes / 2 - 50

    @pytest.mark.parametrize(
        "figures",
        [{"f_files": 4711, "f_favail": -1}, {"f_files": 4711, "f_favail": 0}, {"f_blocks": 0, "f_bavail": 0}],
        ids=["CephFS in Linux", "CephFS in FUSE", "no blocks"],
    )
    def test_placeholders_of_statvfs_are_unknown_figures(self, tmp_path, monkeypatch, figures):
        real = os.statvfs(tmp_path)
        shown = {name: getattr(real, name) for name in dir(real) if name.startswith("f_")} | figures
        monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(**shown))
        (folder := DiskTier(tmp_path)).open()
        for number in range(20):
            folder.write(key(number), row(), SIZE)
        assert len(list(folder.entries())) == 20
        assert disk_check.examine(tmp_path).problem == ""

    @pytest.mark.parametrize("code", [errno.EDQUOT, errno.ENOSPC], ids=errno.errorcode.get)
    def test_under_a_quota_new_files_replace_old_files(self, folder, monkeypatch, code):
        real, refused = os.pwritev, []

        def within_quota(*arguments):
            if len(list(folder.root.glob("*/??/*"))) >= 40:
                refused.append(arguments)
                raise OSError(code, os.strerror(code))
            return real(*arguments)

        monkeypatch.setattr(os, "pwritev", within_quota)
        for number in range(100):
            folder.write(key(number), row(), SIZE)
        assert [folder.has(key(number)) for number in (0, 50, 70, 99)] == [False, False, True, True]
        assert len(refused) == 1

    def test_a_subfolder_that_cannot_be_read_stops_no_trimming(self, folder, monkeypatch):
        real = os.scandir

        def refusing(path):
            if str(path).endswith("/00"):
                raise PermissionError(errno.EACCES, "another user's")
            return real(path)

        monkeypatch.setattr(os, "scandir", refusing)
        for number in range(40):
            folder.write(key(number), row(0, 1 << 20), 1 << 20)
        assert (folder.has(key(1)), folder.has(key(39))) == (False, True)

    def test_other_writers_go_on_while_one_deletes(self, folder, monkeypatch):
        for number in range(14):
            folder.write(key(number), row(0, 1 << 20), 1 << 20)
        real, deleting, may_go_on = os.unlink, threading.Event(), threading.Event()
        monkeypatch.setattr(os, "unlink", lambda path: (deleting.set(), may_go_on.wait(HANG_S), real(path)))
        monkeypatch.setattr("kvledger.tiers.disk.limit.LOCK_WAIT_S", 0.1)
        trimming = call_in_thread("writer", lambda: folder.write(key(14), row(0, 1 << 20), 1 << 20))
        assert deleting.wait(HANG_S)
        try:
            DiskTier(folder.root).write(key(15), row(), SIZE)
        finally:
            may_go_on.set()
        trimming.result(HANG_S)
        assert (folder.has(key(14)), folder.has(key(15))) == (True, True)
        assert folder.usage()[0] == OWN_BYTES + sum(cost(entry.size) for entry in folder.entries())

    def test_a_full_file_system_is_named(self, folder, monkeypatch):
        real = os.statvfs(folder.root)
        monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((*real[:3], 0, 0, *real[5:])))
        with pytest.raises(OSError, match="file system is full"):
            folder.write(key(1), row(), SIZE)

    @pytest.mark.parametrize("lost", ["usage", "objects", "everything"])
    def test_the_limit_holds_again_after_somebody_has_deleted_files(self, folder, monkeypatch, lost):
        monkeypatch.setattr(module, "TIDY_EVERY_S", 0.0)
        for number in range(15):
            folder.write(key(number), row(0, 1 << 20), 1 << 20)
        top = folder.root / "kvledger-files-1"
        for path in {"usage": [top / "usage"], "objects": list(top.glob("??")), "everything": [top]}[lost]:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        for number in range(20, 30):
            folder.write(key(number), row(0, 1 << 20), 1 << 20)
            folder.tidy()
        assert all(folder.has(key(number)) for number in range(20, 30))
        assert taken(folder.root) <= LIMIT

    def test_a_vanished_folder_is_not_made_again(self, folder):
        shutil.rmtree(folder.root)
        with pytest.raises(FileNotFoundError):
            folder.write(key(1), row(), SIZE)
        assert not folder.root.exists()
        assert not folder.has(key(1))

    def test_the_directory_below_a_lost_mount_stays_empty(self, folder):
        folder.root.rename(folder.root.with_name("unmounted"))
        folder.root.mkdir()
        with pytest.raises(FileNotFoundError, match="volume is gone"):
            folder.write(key(1), row(), SIZE)
        with pytest.raises(FileNotFoundError), folder.copying():
            pass
        assert list(folder.root.iterdir()) == []


WRITER = """
import itertools, pathlib, sys
from kvledger.tiers.disk.tier import DiskTier
folder = DiskTier(pathlib.Path(sys.argv[1]))
folder.open()
for number in itertools.count(int(sys.argv[2])):
    folder.write(f"kvl2@ns@r0@g0@{number:08x}", memoryview(number.to_bytes(8) * 32768), 262144)
    if number % 50 == 49:
        print(flush=True)
"""


def test_two_writers_share_the_limit_and_kills_leave_only_whole_files(folder):
    for turn in range(3):
        command = [sys.executable, "-c", WRITER, str(folder.root)]
        writers = [subprocess.Popen([*command, str(10**6 * (2 * turn + n))], stdout=subprocess.PIPE) for n in range(2)]
        try:
            for writer in writers * 2:
                assert writer.stdout.readline()
        finally:
            for writer in writers:
                writer.send_signal(signal.SIGKILL)
            for writer in writers:
                writer.communicate()
        assert taken(folder.root) <= 1.05 * LIMIT
        for entry in folder.entries():
            assert file_of(folder, entry.key) == int(entry.key.rpartition("@")[2], 16).to_bytes(8) * 32768
        for left in folder.root.glob("*/new/*"):
            os.utime(left, (0, time.time() - module.ABANDONED_S - 5))
        folder.open()
        assert list(folder.root.glob("*/new/*")) == []
        # What one writer replaces during the other's look counts twice, so only the next look frees that room.
        first = 10**8 * (turn + 1)
        for number in range(first, first + LIMIT // 262144):
            folder.write(f"kvl2@ns@r0@g0@{number:08x}", memoryview(number.to_bytes(8) * 32768), 262144)
        assert 0.9 * LIMIT < taken(folder.root) <= LIMIT


@pytest.mark.parametrize("sign", [-1, 1], ids=["old", "from before a step back"])
def test_only_old_unfinished_files_are_removed(folder, sign):
    old, new = (folder.root / "kvledger-files-1/new" / f"{digit * 32}.part" for digit in "01")
    old.touch()
    new.touch()
    os.utime(old, (0, time.time() + sign * 2 * module.ABANDONED_S))
    folder.open()
    assert (old.exists(), new.exists()) == (False, True)


@pytest.mark.parametrize(
    ("given", "of_folders", "of_files"),
    [
        (None, 0o700, 0o600),
        (0o755, 0o700, 0o600),
        (0o2770, 0o2770, 0o660),
        (0o777, 0o700, 0o600),
        (0o2777, 0o2770, 0o660),
        (0o1777, 0o700, 0o600),
    ],
)
def test_only_a_group_that_may_write_the_folder_may_use_its_files(tmp_path, given, of_folders, of_files):
    root = tmp_path / "disk"
    if given is not None:
        root.mkdir()
        root.chmod(given)
    (folder := DiskTier(root)).open()
    with folder.copying():
        folder.write(key(1, "team"), row(), SIZE)
    assert stat.S_IMODE(root.stat().st_mode) == (given or 0o700)
    modes = {(path.is_dir(), stat.S_IMODE(path.stat().st_mode)) for path in root.rglob("*")}
    assert modes == {(True, of_folders), (False, of_files)}


def test_with_an_acl_only_those_who_may_write_the_folder_get_the_files(tmp_path):
    """As after `setfacl -m u:4711:rwx` on a folder of mode 750, which then shows the mode 770. The layout is Linux's."""

    def acl(owner, user, group, mask):
        entries = ((0x01, owner, -1), (0x02, user, 4711), (0x04, group, -1), (0x10, mask, -1), (0x20, 0, -1))
        return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)

    try:
        os.setxattr(tmp_path, "system.posix_acl_access", acl(7, 7, 5, 7))
    except OSError as error:
        pytest.skip(f"no ACLs here: {error}")
    (folder := DiskTier(tmp_path)).open()
    folder.write(key(1), row(), SIZE)
    granted = {(path.is_dir(), os.getxattr(path, "system.posix_acl_access")) for path in tmp_path.rglob("*")}
    assert granted == {(True, acl(7, 7, 0, 7)), (False, acl(6, 6, 0, 6))}


def test_a_clear_and_a_copy_exclude_each_other(folder, monkeypatch):
    monkeypatch.setattr(module, "CLEAR_WAIT_S", 0.01)
    before = folder.last_clear()
    with folder.clearing(), folder.copying() as allowed:
        assert not allowed
    assert folder.last_clear() != before
    with folder.copying() as allowed, folder.copying() as second, pytest.raises(TimeoutError), folder.clearing():
        pass
    assert allowed
    assert second


class TestPlace:
    @pytest.mark.parametrize(
        "written", ["/mnt/my ssd", "file:///mnt/my%20ssd", "file://localhost/mnt/my ssd", " /mnt/my ssd/"]
    )
    def test_a_folder_is_read_as_people_write_it(self, written):
        assert str(disk_tier(storage_of({"disk_dir": written})).root) == "/mnt/my ssd"

    @pytest.mark.parametrize(
        "written", ["/a,/b", "/a:/b", "/a; /b", '["/a", "/b"]', "s3://bucket", "file://host/a", ["/a"]]
    )
    def test_what_is_not_one_folder_is_refused(self, written):
        with pytest.raises(ConfigError, match="disk_dir"):
            storage_of({"disk_dir": written})

    def test_memory_gets_a_warning(self, tmp_path):
        mounts = tmp_path / "mounts"
        mounts.write_text(f"/dev/sda / ext4 rw 0 0\ntmpfs {tmp_path}/my\\040ram tmpfs rw 0 0\n")
        assert "is in memory" in place.warnings(tmp_path / "my ram" / "kv", mounts)[0]
        assert place.warnings(tmp_path / "disk", mounts) == []


@pytest.mark.parametrize("unusual", [None, "missing", "link", "empty", "whole pages", "too long"])
def test_one_call_reads_all_files_before_the_first_unusual_file(folder, unusual):
    pitch, paths = SIZE + -SIZE % 4096, [folder.path(key(number)) for number in range(4)]
    for number in range(4):
        folder.write(key(number), row(number), SIZE)
    try:
        os.close(os.open(paths[0], os.O_RDONLY | os.O_DIRECT))
    except OSError:
        pytest.skip("this file system has no O_DIRECT")
    os.truncate(paths[2], {"empty": 0, "whole pages": 8192, "too long": pitch + 1}.get(unusual, SIZE))
    if unusual in ("missing", "link"):
        os.unlink(paths[2])
    if unusual == "link":
        os.symlink(paths[1], paths[2])
    memory = mmap.mmap(-1, 4 * pitch)
    begin = ctypes.addressof(ctypes.c_char.from_buffer(memory))

    sizes = read_files(paths, range(begin, begin + len(memory), pitch))

    assert sizes == [SIZE] * (2 if unusual else 4)
    assert all(memory[number * pitch :][:SIZE] == row(number)[:SIZE] for number in range(len(sizes)))
    assert any(memory[3 * pitch :]) == (unusual is None)
    assert not {file.path for file in psutil.Process().open_files()}.intersection(paths)
