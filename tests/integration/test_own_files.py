"""kvledger changes none of a user's files in `embedded_dir`, whatever their names, and loses no feature because of them."""

import os
import signal
from pathlib import Path

import pytest

from kvledger.local_store import known_disk_tiers, restart
from kvledger.local_store.attachment import ensure_local_store, find_local_store
from kvledger.local_store.daemon_socket import host_socket
from kvledger.local_store.process import LONGEST_LOG
from kvledger.local_store.socket_server import take_name
from kvledger.scheduler.request_log.key_places import InFile, new_seed
from kvledger.settings.loading import load_settings
from tests.support.limits import HANG_S
from tests.support.processes import wait_until

NAMES = ["daemon.log", "daemon.log.1", "settings.json", "settings.json.new", "record-seed", "folder-list"]
MINE = b'{"network": "mine", "settings": {}}'
OLDER, NEWER = sorted([new_seed(), new_seed()])


def put_file(path: Path, _target: Path) -> None:
    path.write_bytes(MINE)


def put_folder(path: Path, _target: Path) -> None:
    path.mkdir()


def state_of(path: Path) -> tuple[int, ...]:
    status = path.lstat()
    return status.st_ino, status.st_mode, status.st_size, status.st_mtime_ns


@pytest.fixture
def settings(tmp_path):
    (tmp_path / "store").mkdir(mode=0o700)
    settings = load_settings({"embedded_dir": str(tmp_path / "store"), "global_segment_size": "16MiB"}, {})
    yield settings
    if (left := find_local_store(settings)) is not None:
        left.stop()


@pytest.mark.parametrize("put", [put_file, put_folder, Path.symlink_to], ids=["files", "folders", "links"])
def test_a_store_lives_beside_files_that_have_its_names(settings, tmp_path, put):
    folder, target = tmp_path / "store", tmp_path / "target"
    target.write_bytes(MINE)
    mine = [folder / name for name in (*NAMES, "kvledger-1-daemon.log")]
    for path in mine:
        put(path, target)
    before = [state_of(path) for path in (*mine, target)]

    crashing = ensure_local_store(settings)
    os.kill(crashing.info.pid, signal.SIGKILL)
    assert crashing.wait_ended(HANG_S)
    crashing.release()
    assert restart.recall(folder).segment_bytes == 16 << 20
    store = ensure_local_store(settings)
    log = Path(store.info.log)
    assert "local store is up" in log.read_text()
    for _ in range(2):
        with log.open("ab") as file:
            file.write(b"x" * LONGEST_LOG)
        wait_until(lambda: log.stat().st_size < LONGEST_LOG)
    for seed in (NEWER, OLDER):
        InFile(settings, tmp_path / "records").keep(seed)
    assert InFile(settings, tmp_path / "records").oldest(NEWER) == OLDER
    known_disk_tiers.note(folder, "/disk")
    assert known_disk_tiers.noted(folder) == ["/disk"]
    store.stop()

    assert [state_of(path) for path in (*mine, target)] == before
    assert restart.recall(folder) is None
    added = {path.name for path in set(folder.iterdir()) - {*mine, known_disk_tiers.note_of(folder, "/disk")}}
    assert added == {"kvledger-2-daemon.log", "kvledger-1-daemon.log.1", "kvledger-1-record-seed"}


def test_the_seed_is_found_after_the_users_file_has_gone(settings, tmp_path):
    mine, place = tmp_path / "store" / "record-seed", InFile(settings, tmp_path / "records")
    mine.write_bytes(MINE)
    place.keep(OLDER)
    mine.unlink()
    assert place.oldest(NEWER) == OLDER
    assert not mine.exists()


def test_a_users_list_of_folders_is_no_note(tmp_path):
    (tmp_path / "folder-list").write_text("/home")
    assert known_disk_tiers.noted(tmp_path) == []


def test_only_a_socket_gives_way_to_the_hosts_socket(tmp_path):
    name = host_socket(load_settings({"embedded_dir": str(tmp_path), "master_server_address": "127.0.0.1:1"}, {}))
    Path(name).write_bytes(MINE)
    assert take_name(name) is None
    assert Path(name).read_bytes() == MINE
    Path(name).unlink()
    for _ in range(2):  # the first leaves its file behind
        take_name(name).close()
