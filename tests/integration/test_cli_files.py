"""`kvledger keys`, `clear`, `store show` and `doctor` on folders, with and without a store."""

import contextlib
import json
import os
import shutil
import socket
import threading

import pytest
import torch

from kvledger.cli import disk_check, doctor
from kvledger.cli.verify.store import config_for_check
from kvledger.keys import Heads, KeySpace, parse_key
from kvledger.local_store import known_disk_tiers
from kvledger.local_store.attachment import running_local_store
from kvledger.mooncake.master_http import list_keys
from kvledger.plugin import NAME
from kvledger.settings.loading import load_settings
from kvledger.settings.place import decided, settings_here
from kvledger.tiers.disk.tier import DiskTier
from kvledger.worker.memory.checksum import make_checksum
from tests.support.commands import kvledger
from tests.support.fleets import keys_in
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, live_engine, on_embedded
from tests.support.stores import client_of, put_bytes, store_service
from tests.support.volumes import read_only_view

NAMES = [bytes([number]) * 8 for number in range(4)]
OURS = KeySpace(namespace="ns", cache_prefix="team", heads=Heads(8, 2))
OTHERS = KeySpace(namespace="ns2", cache_prefix="team")
SIZE = 4096 + 64


def signed(space, key):
    block_key = space.object_keys(shard=0, names=[parse_key(key).block_hash], of=1)[0]
    row = torch.ones(SIZE - 64 + make_checksum(space, 1, "on").trailer_bytes, dtype=torch.uint8).numpy()
    make_checksum(space, 1, "on").sign(row, block_key)
    return row.tobytes()


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """It has three blocks of each namespace."""
    monkeypatch.setenv("KVLEDGER_EMBEDDED_DIR", str(tmp_path / "store"))
    folder = DiskTier(tmp_path / "disk")
    folder.open()
    for space in (OURS, OTHERS):
        for key in space.object_keys(shard=1, names=NAMES[:3]):
            data = signed(space, key)
            folder.write(key, memoryview(data), len(data))
    return folder


def our_row(result):
    return next(row for row in json.loads(result.stdout)["namespaces"] if row["namespace"] == "team@ns")


def test_keys_reads_a_folder_without_a_store_and_finds_a_cut_file(folder):
    asked = "keys", "--json", "--sample", "5", "--disk-dir", folder.root
    healthy = kvledger(*asked)
    row = our_row(healthy)
    assert (healthy.exit_code, row["objects"], row["files"], row["bytes"], row["read_back"]) == (0, 3, 3, 3 * SIZE, 3)
    os.truncate(folder.path(OURS.object_key(shard=1, name=NAMES[0])), 4096)
    damaged = kvledger(*asked)
    assert (damaged.exit_code, our_row(damaged)["broken"]) == (1, 1)


@pytest.mark.parametrize("flags", [[], ["--force"]])
def test_clear_takes_one_namespace_from_a_folder_without_a_store(folder, flags):
    assert kvledger("clear", "team", "--yes", *flags, KVLEDGER_DISK_DIR=str(folder.root)).exit_code == 2
    result = kvledger("clear", "team@ns", "--yes", *flags, KVLEDGER_DISK_DIR=str(folder.root))
    assert (result.exit_code, "if another store shares the disk tier" in result.output) == (0, True)
    assert keys_in(folder) == set(OTHERS.object_keys(shard=1, names=NAMES[:3]))


def test_the_commands_find_the_folder_of_the_local_store_and_cover_both_tiers(folder, start_store):
    lease = start_store(disk_dir=str(folder.root))
    client = client_of(lease.master_address)
    for key in OURS.object_keys(shard=1, names=NAMES[2:]):
        assert put_bytes(client, [key], signed(OURS, key)) == [0]
    client.close(5)
    row = our_row(kvledger("keys", "--json", "--sample", "5"))
    assert (row["objects"], row["files"], row["read_back"]) == (4, 3, 4)

    gentle = kvledger("clear", "team@ns", "--yes", "--timeout-s=0")  # the sample has leased two objects
    assert (gentle.exit_code, "2 of 4 objects removed" in gentle.output) == (1, True)
    assert kvledger("clear", "team@ns", "--yes", "--force").exit_code == 0
    assert list_keys(lease.metrics_port) == []
    assert keys_in(folder) == set(OTHERS.object_keys(shard=1, names=NAMES[:3]))


def serve(store, **settings):
    """Start an engine, and serve one prompt. Returns the tokens that the engine has loaded."""
    with live_engine(store, around=on_embedded(store.directory), **settings) as engine:
        hit = engine.serve("a", PROMPT)
        engine.await_files()
    return hit


@pytest.fixture
def directory(tmp_path, monkeypatch):
    """The local store's directory. The commands get no other setting."""
    monkeypatch.setenv("KVLEDGER_EMBEDDED_DIR", str(tmp_path / "store"))
    return tmp_path / "store"


@pytest.mark.parametrize("store_is", ["running", "stopped", "restarted"])
def test_clear_is_final_for_all_folders_of_later_engines(directory, tmp_path, store_is):
    folders = [DiskTier(tmp_path / name) for name in ("first", "second")]
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(running_local_store(directory, 32 << 20))
        for folder in folders:
            serve(store, disk_dir=str(folder.root), disk_size="32MiB", cache_prefix="team", weights_version="1")
            assert len(keys_in(folder)) == 5
        if store_is != "running":
            store.stop()
        if store_is == "restarted":
            store = stack.enter_context(running_local_store(directory, 32 << 20))
        if store_is != "stopped":
            shown = json.loads(kvledger("store", "show", "--json").stdout)
            assert [one["path"] for one in shown["folders"]] == [str(folder.root) for folder in folders]
            assert (shown["disk"], shown["disk_bytes"]) == (str(folders[0].root), 64 << 20)
            assert shown["disk_used_bytes"] == sum(folder.usage()[0] for folder in folders)
        (row,) = json.loads(kvledger("keys", "--json").stdout)["namespaces"]
        result = kvledger("clear", row["namespace"], "--yes", *["--force"] * (store_is == "running"))
        assert (row["files"], result.exit_code, "not final" in result.output) == (5, 0, False), result.output
        assert [keys_in(folder) for folder in folders] == [set(), set()]
        if store_is == "running":
            assert serve(store, disk_dir=str(folders[1].root), cache_prefix="team", weights_version="1") == 0


def test_an_engine_inherits_the_folder_of_the_stores_starter_and_clear_is_final(start_store, tmp_path, caplog):
    caplog.set_level("INFO", "kvledger")
    folder = DiskTier(tmp_path / "disk")
    store = start_store(disk_dir=str(folder.root), disk_size="32MiB")
    serve(store, weights_version="1")
    assert (len(keys_in(folder)), folder.usage()[1]) == (5, 32 << 20)
    assert f"inherits the local store's disk tier in {folder.root}" in caplog.text
    shown = json.loads(kvledger("store", "show", "--json").stdout)
    assert (shown["disk"], shown["disk_bytes"]) == (str(folder.root), 32 << 20)
    store.stop()
    store = start_store(disk_dir=str(folder.root))
    assert serve(store, weights_version="1") > 0
    store.stop()
    (row,) = json.loads(kvledger("keys", "--json").stdout)["namespaces"]
    result = kvledger("clear", row["namespace"], "--yes")
    assert (result.exit_code, "not final" in result.output, keys_in(folder)) == (0, False, set())
    assert serve(start_store(disk_dir=str(folder.root)), weights_version="1") == 0


def test_only_an_engine_that_inherits_a_folder_warns_and_does_so_once(start_store, tmp_path, caplog):
    root = str(tmp_path / "disk")
    store = start_store(disk_dir=root)
    serve(store, disk_dir=root)
    serve(store)
    (said,) = [record for record in caplog.records if "set inherit_disk_dir to false" in record.message]
    assert (said.levelname, root in said.message) == ("WARNING", True)


def test_only_a_process_with_its_own_disk_size_changes_the_limit(start_store, tmp_path):
    folder = DiskTier(tmp_path / "disk", 1 << 30)
    store = start_store(disk_dir=str(folder.root), disk_size="32MiB")
    folder.open()  # as an engine on another host does
    serve(store)
    assert folder.usage()[1] == 1 << 30
    with store_service(tmp_path / "log", disk_dir=str(folder.root), disk_size="64MiB", global_segment_size="16MiB"):
        assert folder.usage()[1] == 64 << 20


def test_an_engine_can_decline_a_folder_and_the_store_command_replaces_the_starters(start_store, tmp_path):
    of_engine, of_command = DiskTier(tmp_path / "engine"), DiskTier(tmp_path / "command")
    small = {"global_segment_size": "16MiB"}
    store = start_store(disk_dir=str(of_engine.root))
    serve(store, cache_prefix="before", inherit_disk_dir=False)
    assert not of_engine.root.exists()
    with store_service(tmp_path / "log", disk_dir=str(of_command.root), disk_size="32MiB", **small):
        serve(store, cache_prefix="after")
        assert (len(keys_in(of_command)), of_command.usage()[1], of_engine.root.exists()) == (5, 32 << 20, False)
        (row,) = [row for row in json.loads(kvledger("keys", "--json").stdout)["namespaces"] if row["files"]]
        assert "not final: other processes" in kvledger("clear", row["namespace"], "--yes", "--force").stderr


def test_a_running_store_knows_a_folder_whose_note_the_command_cannot_see(folder, directory, start_store):
    start_store(disk_dir=str(folder.root))
    known_disk_tiers.note_of(directory, str(folder.root)).unlink()
    assert "3 files removed" in kvledger("clear", "team@ns", "--yes").stdout


def test_clear_is_not_final_while_a_known_folder_is_not_mounted(folder, directory, tmp_path):
    absent = shutil.copytree(folder.root, tmp_path / "volume")
    for root in (folder.root, absent):
        known_disk_tiers.note(directory, str(root))
    absent.rename(tmp_path / "elsewhere")
    absent.mkdir()
    result = kvledger("clear", "team@ns", "--yes")
    assert (result.exit_code, f"not final: an engine has used the disk tier in {absent}," in result.stderr) == (0, True)
    assert len(keys_in(folder)) == 3


def test_notes_that_others_can_write_do_not_count(folder, directory):
    known_disk_tiers.note(directory, str(folder.root))
    assert known_disk_tiers.noted(directory) == [str(folder.root)]
    directory.chmod(0o777)
    assert known_disk_tiers.noted(directory) == []


def test_clear_reaches_the_folder_and_fails_if_the_master_does_not_answer(folder):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        asked = "clear", "team@ns", "--yes", "--disk-dir", folder.root, "--master-http", address
        result = kvledger(*asked, MOONCAKE_MASTER=address)
    assert (result.exit_code, "not the store's memory" in result.output, len(keys_in(folder))) == (1, True, 3)


def test_a_clear_during_an_upgrade_says_that_the_old_store_has_no_lock(folder, store, bare_master):
    asked = "clear", "team@ns", "--yes", "--force", "--disk-dir", folder.root
    result = kvledger(*asked, MOONCAKE_MASTER=f"{bare_master} to {store.master_address}")
    assert (result.exit_code, "not final: the old store has no lock" in result.stderr) == (0, True)


def test_clear_removes_nothing_while_a_copy_runs(folder, monkeypatch):
    monkeypatch.setattr("kvledger.tiers.disk.tier.CLEAR_WAIT_S", 0.05)
    with folder.copying():
        result = kvledger("clear", "team@ns", "--yes", "--disk-dir", folder.root)
    assert (result.exit_code, "has held this lock" in result.output, len(keys_in(folder))) == (1, True, 6)


@pytest.mark.parametrize(
    ("name", "said"), [("s3://bucket", "a directory of this host"), ("missing", "no such directory")]
)
def test_a_wrong_folder_is_a_sentence(name, said, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = kvledger("keys", "--disk-dir", name)
    assert (result.exit_code, said in result.output) == (1, True)


def test_the_doctor_checks_the_place_and_leaves_nothing(tmp_path):
    def first_finding(root):
        return next(doctor.disk(load_settings({"disk_dir": str(root)}, {})))

    right = first_finding(tmp_path / "new" / "disk")
    assert (right.well, "round trip" in right.text, "MB/s" in right.text) == (True, True, True)
    assert list(tmp_path.iterdir()) == []
    (tmp_path / "file").touch()
    wrong = first_finding(tmp_path / "file" / "disk")
    assert (wrong.well, "nothing can be written" in wrong.text) == (False, True)


def test_the_check_does_not_wait_for_a_disk_that_hangs(tmp_path, monkeypatch):
    returns = threading.Event()
    monkeypatch.setattr("os.statvfs", lambda _: returns.wait(HANG_S))
    assert "does not answer" in disk_check.examine(tmp_path, timeout_s=0.05).problem
    returns.set()


class TestReadOnly:
    @pytest.fixture
    def view(self, folder, tmp_path):
        with read_only_view(folder.root, tmp_path / "view") as root:
            yield str(root)

    def test_the_local_store_and_the_commands_accept_the_folder(self, view, start_store):
        start_store(disk_dir=view)
        assert our_row(kvledger("keys", "--json", "--sample", "5"))["read_back"] == 3
        assert json.loads(kvledger("store", "show", "--json").stdout)["disk_problem"] is None
        assert f"{view} (read-only)" in kvledger("store", "show").stdout
        (finding,) = doctor.disk(load_settings({}, os.environ))
        assert (finding.well, "is read-only" in finding.text) == (True, True)

    def test_verify_leaves_the_folder_out(self, view, tmp_path):
        environ = {"KVLEDGER_DISK_DIR": view}
        extra = config_for_check({"kv_connector": NAME}, environ, tmp_path, private=False)["kv_connector_extra_config"]
        assert settings_here(decided(extra, environ), environ).disk_dir is None

    @pytest.mark.parametrize("flags", [[], ["--force"]])
    @pytest.mark.parametrize("has_namespace", [False, True])
    def test_clear_takes_the_rest_and_fails_only_if_files_stay(self, folder, view, tmp_path, flags, has_namespace):
        other = DiskTier(shutil.copytree(folder.root, tmp_path / "other"))
        if not has_namespace:
            folder.clear(lambda key: key.startswith(OURS.prefix()))
        result = kvledger("clear", "team@ns", "--yes", *flags, "--disk-dir", view, "--disk-dir", other.root)
        assert (result.exit_code, len(keys_in(other))) == (int(has_namespace), 3)
        assert (f"3 files stay in the read-only disk tier {view}" in result.output) == has_namespace
        assert flags or f"{0 if has_namespace else 3} of 3 objects removed" in result.output
