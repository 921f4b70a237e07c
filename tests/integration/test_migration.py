"""The local store converts a disk that kvledger 0.3.0 has filled through real Mooncake, and a storage node serves such a disk."""

import ctypes
import json
import os
import signal
from concurrent.futures import wait

import pytest

from harness.cluster import running_master
from kvledger.keys import KeySpace
from kvledger.local_store.attachment import ensure_local_store, running_local_store
from kvledger.local_store.migration import migrate
from kvledger.mooncake.ssd_folder import claim, claim_in
from kvledger.runtime.background import call_in_thread
from kvledger.settings.loading import load_settings
from kvledger.tiers.disk.tier import DiskTier
from tests.support.commands import kvledger
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, live_engine, on_embedded
from tests.support.processes import python, wait_until
from tests.support.releases import until
from tests.support.samples import as_the_writers_machine, extract
from tests.support.stores import client_of, files_in, store_service
from tests.support.users import needs_root
from tests.support.watched import file_of

SIZE = 70_000
NAMES = [bytes([number]) * 8 for number in range(6)]
PLAIN = KeySpace(namespace="plain").object_keys(shard=0, names=NAMES)
PREFIXED = KeySpace(namespace="ns", cache_prefix="a/b@ü").object_keys(shard=0, names=NAMES)
KILLED_MIGRATION = """
import os, pathlib, signal, sys
from kvledger.tiers.disk.tier import DiskTier
from kvledger.local_store.migration import migrate

steps_left = int(sys.argv[2])

def kill_in_time(event, arguments):
    global steps_left
    if event in ("os.rename", "os.remove"):
        steps_left -= 1
        if not steps_left:
            os.kill(os.getpid(), signal.SIGKILL)

sys.addaudithook(kill_in_time)
migrate(DiskTier(pathlib.Path(sys.argv[1])))
"""


def bytes_of(keys):
    return {key: (key.encode() * SIZE)[:SIZE] for key in keys}


def objects_in(root):
    folder = DiskTier(root)
    return {entry.key: file_of(folder, entry.key) for entry in folder.entries()}


def bucket_of(key, root):
    return next(file for file in files_in(root) if key.encode() in file.read_bytes()[:200])


@pytest.fixture
def root(tmp_path):
    """Has the objects of `PLAIN` and `PREFIXED`, and one of a self-test."""
    return extract("ssd-objects-a9fd6cd", tmp_path / "disk")


def test_the_local_store_converts_each_block_and_leaves_no_old_file(root, tmp_path):
    saved_at = bucket_of(PLAIN[0], root).stat().st_mtime_ns
    values = {"embedded_dir": str(tmp_path / "store"), "disk_dir": str(root), "global_segment_size": "16MiB"}
    with running_local_store(tmp_path / "store", 16 << 20):  # another engine has started it
        ensure_local_store(load_settings(values, {})).release()
        wait_until(lambda: os.listdir(root) == ["kvledger-files-1"])
    assert objects_in(root) == bytes_of(PLAIN + PREFIXED)
    assert os.stat(DiskTier(root).path(PLAIN[0])).st_mtime_ns == saved_at
    assert "has ended; objects converted: 12" in (tmp_path / "store" / "daemon.log").read_text()


@pytest.mark.long
def test_a_storage_node_serves_each_object_of_such_a_disk(root, tmp_path):
    keys = PLAIN + PREFIXED
    rows = [ctypes.create_string_buffer(SIZE) for _ in keys]
    with running_master(tmp_path, "--enable_offload=true") as master:
        settings = {"master_server_address": master.master_address, "master_http": f"127.0.0.1:{master.metrics_port}"}
        with store_service(tmp_path / "log", **settings, global_segment_size="16MiB", ssd_tier_dir=str(root)):
            client = client_of(master.master_address)
            client.get(keys, [[ctypes.addressof(row)] for row in rows], [[SIZE]] * len(keys))
            client.close(5.0)
    assert {key: row.raw for key, row in zip(keys, rows, strict=True)} == bytes_of(keys)


@until(32)  # the release of vLLM is in the sample's keys
@pytest.mark.long
def test_an_engine_hits_what_an_engine_of_0_3_0_left_on_the_disk(start_store, tmp_path, monkeypatch):
    as_the_writers_machine(monkeypatch)
    root = extract("ssd-engine-a9fd6cd", tmp_path / "disk")
    lease = start_store(disk_dir=str(root))
    wait_until(lambda: os.listdir(root) == ["kvledger-files-1"])
    listed = kvledger("keys", "--json", "--sample", "99")
    (row,) = json.loads(listed.stdout)["namespaces"]
    assert (row["files"], row["read_back"], row["broken"]) == (10, 10, 0)
    with live_engine(lease, around=on_embedded(tmp_path / "store"), disk_dir=str(root), ranks=2, heads=4) as warm:
        assert warm.serve("warm", PROMPT) == 16
        assert warm.connector.snapshot()["load_jobs"]["done"] == 1
        warm.assert_outputs()


def test_kills_before_each_rename_and_removal_lose_nothing(root):
    """A bucket takes three such steps, and each run begins with what the last run has left."""
    for steps in (1, 2, 2, 6, 4):
        assert python("-c", KILLED_MIGRATION, str(root), str(steps)).returncode == -signal.SIGKILL
    assert 0 < len(objects_in(root)) < 12
    migrate(DiskTier(root))
    assert objects_in(root) == bytes_of(PLAIN + PREFIXED)
    assert os.listdir(root) == ["kvledger-files-1"]


def test_damage_costs_only_its_objects_and_files_of_others_stay(root):
    cut, bad_record, other_bytes, no_bytes, tenant = (bucket_of(key, root) for key in PLAIN[:5])
    os.truncate(cut, 1000)
    bad_record.with_suffix(".meta").write_bytes(b"\xff" * 9)
    other_bytes.write_bytes(bytes(2 * SIZE))
    no_bytes.unlink()
    for file in (tenant, tenant.with_suffix(".meta")):
        file.write_bytes(file.read_bytes().replace(b"default\0", b"another\0"))
    (root / "kvledger-0" / "notes.txt").write_text("a user's")
    (root / "kvledger-1").mkdir()
    for name in ("README.md", "1.bucket"):
        (root / "kvledger-1" / name).write_text("a clone")
    migrate(DiskTier(root))
    assert objects_in(root) == bytes_of(PLAIN[5:] + PREFIXED)
    assert set(os.listdir(root / "kvledger-0")) == {"notes.txt", tenant.name, f"{tenant.stem}.meta"}
    assert set(os.listdir(root / "kvledger-1")) == {"README.md", "1.bucket"}


def test_a_folder_that_a_store_uses_is_not_touched(root):
    held = claim(root / "kvledger-0")
    migrate(DiskTier(root))
    held.release()
    assert (len(files_in(root)), objects_in(root)) == (13, {})


def test_the_files_of_a_stopped_ssd_tier_are_not_converted(root):
    claim_in(root).release()
    migrate(DiskTier(root))
    assert (len(files_in(root)), objects_in(root)) == (13, {})


def test_a_small_folder_keeps_the_youngest_objects(root):
    for second, file in enumerate(files_in(root)):  # Mooncake has written several files within one tick of the clock
        os.utime(file, (second, second))
    youngest = [key for file in files_in(root) for key in PLAIN + PREFIXED if bucket_of(key, root) == file][-3:]
    migrate(DiskTier(root, 1400 << 10))
    assert set(youngest) <= set(objects_in(root))
    assert len(objects_in(root)) < 12


@needs_root
def test_a_strangers_old_folders_are_not_converted(root):
    for path in root.glob("kvledger-*"):
        os.chown(path, 4713, 4713)
    migrate(DiskTier(root))
    assert list(DiskTier(root).entries()) == []


def test_no_clear_begins_while_the_migration_writes_a_file(root, monkeypatch):
    monkeypatch.setattr("kvledger.tiers.disk.tier.CLEAR_WAIT_S", 0.0)
    write_all = DiskTier.write_all

    def write_beside_a_clear(*arguments, **options):
        with pytest.raises(TimeoutError), DiskTier(root).clearing():
            pass
        write_all(*arguments, **options)

    monkeypatch.setattr(DiskTier, "write_all", write_beside_a_clear)
    migrate(DiskTier(root))
    assert len(objects_in(root)) == 12


def test_the_migration_waits_for_a_clear(root):
    folder = DiskTier(root)
    folder.open()
    with folder.clearing():
        migration = call_in_thread("migration", lambda: migrate(DiskTier(root)))
        assert not wait([migration], 0.5).done
        assert objects_in(root) == {}
    migration.result(HANG_S)
    assert len(objects_in(root)) == 12


@pytest.mark.parametrize("flags", [[], ["--force"]])
def test_cleared_objects_do_not_come_back_from_old_files(root, tmp_path, flags):
    environment = {"KVLEDGER_EMBEDDED_DIR": str(tmp_path / "store"), "KVLEDGER_DISK_DIR": str(root)}
    result = kvledger("clear", "a/b@ü@ns", "--yes", *flags, **environment)
    assert (result.exit_code, "6 files removed" in result.output) == (0, True), result.output
    migrate(DiskTier(root))
    assert objects_in(root) == bytes_of(PLAIN)
