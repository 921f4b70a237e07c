"""When a watch vouches for a file's content. `identity/test_loaded_files.py` has the ordinary changes."""

import copy
import mmap
import os

import psutil
import pytest

from kvledger.runtime import file_watch, place
from kvledger.runtime.file_watch import FileWatch


@pytest.fixture
def file(tmp_path):
    (tmp_path / "weights").write_bytes(bytes(100))
    os.utime(tmp_path / "weights", (0, 0))
    return tmp_path / "weights"


def vouches_after_chmod(file, before=lambda watch: None):
    watch = FileWatch()
    watch.add([file])
    before(watch)
    file.chmod(0o600)
    watch.stop()
    return watch.has_only_new_metadata(file)


@pytest.mark.parametrize(("kind", "vouches"), [("ext4", True), ("nfs4", False), ("new", False)])
def test_a_watch_vouches_only_where_no_other_host_can_write(file, tmp_path, monkeypatch, kind, vouches):
    (tmp_path / "mounts").write_text(f"device / {kind} rw 0 0")
    monkeypatch.setattr(place, "_MOUNTS", tmp_path / "mounts")
    assert vouches_after_chmod(file) == vouches


def test_a_chmod_does_not_hide_a_write_through_a_mapping(file):
    def write(_):
        with file.open("r+b") as content, mmap.mmap(content.fileno(), 0) as mapped:
            mapped[0] = 1

    assert not vouches_after_chmod(file, write)


def test_without_inotify_a_watch_vouches_for_nothing(file, monkeypatch):
    monkeypatch.setattr(file_watch._libc, "inotify_init1", lambda _: -1)
    assert not vouches_after_chmod(file)


def test_a_copy_leaves_the_events_to_the_watch_and_no_descriptor_stays(file):
    """Some of vLLM's models copy their configuration, which holds the watch."""
    before = psutil.Process().num_fds()
    assert vouches_after_chmod(file, lambda watch: copy.deepcopy(watch).stop())
    assert psutil.Process().num_fds() == before
