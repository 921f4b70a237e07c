"""`kvledger keys`, `clear` and `doctor` on a folder, with and without a store."""

import ctypes
import json
import os
import socket
import threading

import pytest
import torch
from typer.testing import CliRunner

from kvledger.cli import disk_check, doctor
from kvledger.cli.app import app
from kvledger.disk.folder import Folder
from kvledger.keys import Heads, KeySpace, parse_key
from kvledger.local_store.attachment import ensure_local_store, list_keys
from kvledger.mooncake.client import MooncakeClient
from kvledger.settings.config import load_settings
from kvledger.worker.memory.checksum import make_checksum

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
    folder = Folder(tmp_path / "disk")
    folder.open()
    for space in (OURS, OTHERS):
        for key in space.object_keys(shard=1, names=NAMES[:3]):
            data = signed(space, key)
            folder.write(key, memoryview(data), len(data))
    return folder


def kvledger(*arguments, **environment):
    return CliRunner().invoke(app, list(map(str, arguments)), env=environment)


def our_row(result):
    return next(row for row in json.loads(result.stdout)["namespaces"] if row["namespace"] == "team@ns")


def keys_in(folder):
    return {entry.key for entry in folder.entries()}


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
    assert (result.exit_code, "if another store shares the folder" in result.output) == (0, True)
    assert keys_in(folder) == set(OTHERS.object_keys(shard=1, names=NAMES[:3]))


def test_the_commands_find_the_folder_of_the_local_store_and_cover_both_tiers(folder):
    settings = load_settings({"disk_dir": str(folder.root), "global_segment_size": "16MiB"}, os.environ)
    lease = ensure_local_store(settings)
    try:
        attached = settings.attached_to(lease.master_address)
        client = MooncakeClient.connect(attached, segment_bytes=0, buffer_bytes=0, name="test")
        for key in OURS.object_keys(shard=1, names=NAMES[2:]):
            memory = ctypes.create_string_buffer(signed(OURS, key), SIZE)
            assert client.put([key], [[ctypes.addressof(memory)]], [[SIZE]]) == [0]
        client.close(5)
        row = our_row(kvledger("keys", "--json", "--sample", "5"))
        assert (row["objects"], row["files"], row["read_back"]) == (4, 3, 4)

        gentle = kvledger("clear", "team@ns", "--yes", "--timeout-s=0")  # the sample has leased two objects
        assert (gentle.exit_code, "2 of 4 objects removed" in gentle.output) == (1, True)
        assert kvledger("clear", "team@ns", "--yes", "--force").exit_code == 0
        assert list_keys(lease.metrics_port) == []
    finally:
        lease.stop()
    assert keys_in(folder) == set(OTHERS.object_keys(shard=1, names=NAMES[:3]))


def test_clear_reaches_the_folder_and_fails_if_the_master_does_not_answer(folder):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        asked = "clear", "team@ns", "--yes", "--disk-dir", folder.root, "--master-http", address
        result = kvledger(*asked, MOONCAKE_MASTER=address)
    assert (result.exit_code, "not the store's memory" in result.output, len(keys_in(folder))) == (1, True, 3)


def test_clear_removes_nothing_while_a_copy_runs(folder, monkeypatch):
    monkeypatch.setattr("kvledger.disk.folder.CLEAR_WAIT_S", 0.05)
    with folder.copying():
        result = kvledger("clear", "team@ns", "--yes", "--disk-dir", folder.root)
    assert (result.exit_code, "has held this lock" in result.output, len(keys_in(folder))) == (1, True, 6)


@pytest.mark.parametrize(("name", "said"), [("s3://bucket", "a folder of this host"), ("missing", "no such folder")])
def test_a_wrong_folder_is_a_sentence(name, said, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = kvledger("keys", "--disk-dir", name)
    assert (result.exit_code, said in result.output) == (1, True)


def test_the_doctor_checks_the_place_and_leaves_nothing(tmp_path):
    def first_finding(root):
        return next(doctor.disk(load_settings({"disk_dir": str(root)}, {})))

    assert first_finding(tmp_path / "new" / "disk").well
    assert list(tmp_path.iterdir()) == []
    (tmp_path / "file").touch()
    wrong = first_finding(tmp_path / "file" / "disk")
    assert (wrong.well, "nothing can be written" in wrong.text) == (False, True)


def test_the_check_does_not_wait_for_a_disk_that_hangs(tmp_path, monkeypatch):
    returns = threading.Event()
    monkeypatch.setattr("shutil.disk_usage", lambda _: returns.wait(30))
    assert "does not answer" in disk_check.problem(tmp_path, timeout_s=0.05)
    returns.set()
