"""A folder that a mount or the files' modes make read-only."""

import shutil
import subprocess

import pytest

from kvledger.tiers.disk import tier as module
from kvledger.tiers.disk.layout import TOP
from kvledger.tiers.disk.tier import DiskTier
from tests.support.users import acting_as, needs_root, reachable_directory
from tests.support.volumes import read_only_view
from tests.support.watched import file_of

KEY = "kvl2@team@ns@r0@g0@00"
NOBODY = 65534


@pytest.fixture
def writer(tmp_path):
    folder = DiskTier(tmp_path / "disk", 16 << 20)
    folder.open()
    with folder.copying():
        folder.write(KEY, memoryview(b"kv"), 2)
    return folder


@pytest.fixture
def reader(writer, tmp_path):
    with read_only_view(writer.root, tmp_path / "view") as root:
        folder = DiskTier(root, 32 << 20)
        assert folder.open() == []
        yield folder


def test_a_reader_has_the_writers_figures_and_no_upkeep(reader, writer, monkeypatch):
    monkeypatch.setattr(module, "TIDY_EVERY_S", 0.0)
    reader.tidy()
    assert (reader.is_writable, reader.figures()) == (False, writer.figures())


def test_a_writers_clear_and_a_readers_copy_exclude_each_other(reader, writer, monkeypatch):
    monkeypatch.setattr(module, "CLEAR_WAIT_S", 0.01)
    with writer.clearing(), reader.copying() as allowed:
        assert not allowed
    with reader.copying() as allowed, pytest.raises(TimeoutError), writer.clearing():
        pass
    assert allowed


@pytest.mark.parametrize("call", [DiskTier.tidy, lambda folder: folder.has_each([KEY])], ids=["rank", "scheduler"])
def test_a_folder_that_becomes_writable_is_opened_again(reader, call):
    subprocess.run(["mount", "-o", "remount,bind,rw", reader.root], check=True)
    call(reader)
    assert (reader.is_writable, reader.usage()[1]) == (True, 32 << 20)


def test_a_folder_that_was_shipped_without_its_lock_files_allows_copies(reader, writer):
    for path in writer.root.glob("*/*.lock"):
        path.unlink()
    with reader.copying() as allowed:
        assert allowed


def test_a_read_only_folder_that_nobody_has_used_is_an_error(tmp_path):
    with read_only_view(tmp_path, tmp_path / "view") as root, pytest.raises(OSError, match="Read-only"):
        DiskTier(root).open()


@needs_root
def test_another_user_needs_the_chmod_of_the_manual(writer):
    with reachable_directory() as root:
        shutil.copytree(writer.root / TOP, root / TOP)
        with acting_as(NOBODY), pytest.raises(PermissionError):
            DiskTier(root).open()
        subprocess.run(["chmod", "-R", "a+rX", root], check=True)
        with acting_as(NOBODY):
            (folder := DiskTier(root)).open()
            with folder.copying() as allowed:
                assert (folder.is_writable, allowed, file_of(folder, KEY)) == (False, True, b"kv")
