"""The compiled loop of reads, against `DiskTier.read_into`. test_disk_tier.py has the unusual files."""

import ctypes
import mmap
import os
import random
import struct
from unittest import mock

import pytest

from kvledger.runtime.distrust import facts_of
from kvledger.tiers.disk import read_loop
from kvledger.tiers.disk.read_loop import read_files
from kvledger.tiers.disk.tier import DiskTier

PITCH = 8192


def addresses(memory, pitch=PITCH):
    begin = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    return range(begin, begin + len(memory), pitch)


def test_the_loop_reads_what_python_reads_and_no_further_row(tmp_path):
    (folder := DiskTier(tmp_path)).open()
    sizes = [1, 4095, 4097, 8191]
    keys = [f"kvl2@ns@r0@g0@{size:016x}" for size in sizes]
    for key, size in zip(keys, sizes, strict=True):
        folder.write(key, memoryview(random.Random(size).randbytes(size)), size)
    try:
        os.close(os.open(folder.path(keys[0]), os.O_RDONLY | os.O_DIRECT))
    except OSError:
        pytest.skip("this file system has no O_DIRECT")
    by_loop, by_python = (mmap.mmap(-1, 5 * PITCH) for _ in range(2))
    expected = [folder.read_into(key, memoryview(by_python)[n * PITCH :][:PITCH]) for n, key in enumerate(keys)]
    assert read_files(list(map(folder.path, keys)), addresses(by_loop)) == expected == sizes
    assert by_loop[:] == by_python[:]


@pytest.fixture
def loop(monkeypatch):
    """The real loop would touch memory that it does not own."""
    monkeypatch.setattr(read_loop, "compiled_reads", lambda: made)
    return (made := mock.Mock())


def test_more_files_than_rows_are_refused(loop):
    with pytest.raises(IndexError):
        read_files(["a", "b"], range(0, PITCH, PITCH))
    assert not loop.called


@pytest.mark.parametrize(("paths", "pitch"), [([], PITCH), (["a"], PITCH + 512)], ids=["no file", "no whole pages"])
def test_the_loop_does_not_start_on_what_it_cannot_read(loop, paths, pitch):
    assert (read_files(paths, range(0, pitch, pitch)), loop.called) == ([], False)


@pytest.mark.parametrize("error", [ImportError, OSError, RuntimeError])
def test_without_llvmlite_python_reads_all_files(monkeypatch, error):
    monkeypatch.setattr(read_loop, "Compiled", mock.Mock(side_effect=error))
    monkeypatch.setattr(read_loop, "compiled_reads", read_loop.compiled_reads.__wrapped__)
    assert read_files(["a"], range(0, PITCH, PITCH)) == []


def test_the_inspection_sees_what_python_sees_and_leaves_only_odd_entries_to_it(tmp_path, monkeypatch):
    for name, mode in (("private", 0o600), ("group", 0o660), ("short", 0o600), ("long", 0o600)):
        (tmp_path / name).touch()
        (tmp_path / name).chmod(mode)
    (tmp_path / "link").symlink_to("private")
    for name, users in (("short", 1), ("long", 40)):
        acl = [(0x01, 6, -1), *((0x02, 6, user) for user in range(users)), (0x04, 0, -1), (0x10, 6, -1), (0x20, 0, -1)]
        packed = b"\2\0\0\0" + b"".join(struct.pack("<HHi", *entry) for entry in acl)
        try:
            os.setxattr(tmp_path / name, "system.posix_acl_access", packed)
        except OSError as error:
            pytest.skip(f"no ACLs here: {error}")
    paths = [f"{tmp_path}/{name}" for name in (".", "private", "group", "short", "link", "long", "gone")]
    monkeypatch.setattr(read_loop, "facts_of", by_python := mock.Mock(wraps=facts_of))
    assert read_loop.facts_of_each(paths) == list(map(facts_of, paths))
    assert [call.args[0] for call in by_python.call_args_list] == paths[-3:]
