"""The files of a record, on a disk that fails or is changed by others."""

import contextlib
import os
import shutil
import time
from pathlib import Path
from unittest import mock

import pytest

from kvledger.scheduler.request_log import files
from kvledger.scheduler.request_log.files import LogFiles


@pytest.fixture
def directory(tmp_path):
    return tmp_path / "new" / "records"


@pytest.fixture
def record(directory, monkeypatch):
    monkeypatch.setattr(files, "FILE_BYTES", 10)
    monkeypatch.setattr(files, "MOST_BYTES", 30)
    return LogFiles(directory, "0123abcd")


def contents(directory):
    return [path.read_bytes() for path in sorted(directory.iterdir())]


def test_a_full_file_is_followed_by_a_new_file_and_strangers_may_read_none(record, directory):
    begins = []
    for lines in (b"1234\n", b"123\n", b"\n", b"next\n"):
        begins.append(record.begins_file)
        record.append(lines)
    assert (begins, contents(directory)) == ([True, False, False, True], [b"1234\n123\n\n", b"next\n"])
    assert {path.stat().st_mode & 0o027 for path in directory.iterdir()} == {0}


@pytest.mark.parametrize("fails", [False, True], ids=["short writes", "a full disk"])
def test_a_line_is_written_whole_or_not_at_all(record, directory, monkeypatch, fails):
    def open_slowly(*arguments, **options):
        file = open(*arguments, **options)  # noqa: SIM115
        write = file.write

        def write_one_byte(data):
            if fails and len(data) == 1:
                raise OSError
            return write(data[:1])

        file.write = write_one_byte
        return file

    record.append(b"a\n")
    monkeypatch.setattr(files, "open", open_slowly, raising=False)
    with pytest.raises(OSError) if fails else contextlib.nullcontext():  # noqa: PT011
        record.append(b"bcd\n")
    assert contents(directory) == [b"a\n" if fails else b"a\nbcd\n"]


def test_a_deleted_directory_costs_one_write(record, directory):
    record.append(b"a\n")
    shutil.rmtree(directory)
    with pytest.raises(FileNotFoundError):
        record.append(b"b\n")
    record.append(b"c\n")
    assert contents(directory) == [b"c\n"]


@pytest.mark.parametrize("hours", [(-4, -3, -2, -1), (1, 2, 3, 0)], ids=["steady clock", "clock set back"])
def test_the_oldest_records_of_any_engine_make_room_for_a_whole_new_file(record, directory, hours):
    directory.mkdir(parents=True)
    names = ["requests-00000000-1.jsonl.gz", *(f"requests-{engine * 8}-1.jsonl" for engine in "fed")]
    for hour, name in zip(hours, names, strict=True):
        (directory / name).write_bytes(bytes(10))
        os.utime(directory / name, (0, time.time() + 3600 * hour))
    record.append(b"a\n")
    assert [(directory / name).exists() for name in names] == [True, False, True, True]


@pytest.mark.parametrize("call", ["lstat", "unlink"])
def test_another_engine_may_delete_an_old_record_first(record, directory, call):
    directory.mkdir(parents=True)
    (directory / "requests-ffffffff-1.jsonl").write_bytes(bytes(99))
    real = getattr(Path, call)
    with mock.patch.object(Path, call, lambda path, **options: (os.remove(path), real(path, **options))[1]):
        record.append(b"a\n")
    assert contents(directory) == [b"a\n"]
