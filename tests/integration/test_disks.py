"""Objects that real Mooncake has evicted to disk are hits, with the right bytes."""

import json
import os
from typing import Any

import pytest
from typer.testing import CliRunner

from kvledger.cli.app import app
from kvledger.local_store.migration import old_objects
from kvledger.mooncake.ssd_folder import SsdFolder
from tests.support.ciphers import decrypted_bytes
from tests.support.disks import QUICK_TIER, disk_store, without_self_tests
from tests.support.live import PROMPT, live_engine
from tests.support.processes import wait_until

OWNER: dict[str, Any] = {"mode": "embedded", "global_segment_size": "16MiB"}


@pytest.fixture
def disk(tmp_path, monkeypatch):
    folder = tmp_path / "disk"
    folder.mkdir()
    for name, value in (QUICK_TIER | {"MOONCAKE_OFFLOAD_FILE_STORAGE_PATH": str(folder)}).items():
        monkeypatch.setenv(name, value)
    return folder


def keys_of_blocks(engine):
    return without_self_tests(engine.stored_keys())


def assert_loads_everything(engine):
    assert engine.serve("warm", PROMPT) == 16
    assert [rank.connector.rank_side.snapshot().faults for rank in engine.ranks] == [{}] * len(engine.ranks)
    assert engine.connector.snapshot()["load_jobs"]["done"] == 1
    engine.assert_outputs()


def assert_only_ciphertext(engine, disk):
    """Each object in the files decrypts with the engine's secret, and neither its KV nor its block's hash is in any file."""
    objects = [(stored.key, bucket.read(stored)) for bucket, stored in old_objects(disk)]
    files = b"".join(file.read_bytes() for file in disk.rglob("*") if file.is_file())
    assert {name for name, _ in objects} >= set(keys_of_blocks(engine))
    for name, data in objects:
        plain = decrypted_bytes(engine.key_space.store_secrets[0], name, data)
        assert plain
        assert plain[:32] not in files
    assert not any(block_hash.hex().encode() in files for block_hash in engine.names)


def test_each_rank_has_its_own_files_and_serves_them_after_a_restart(tmp_path, disk):
    two_ranks = OWNER | {"ranks": 2, "heads": 2, "enable_offload": True}
    with disk_store(tmp_path, "--enable_offload=true") as store, live_engine(store, **two_ranks) as cold:
        cold.serve("cold", PROMPT)
        store.await_eviction(keys_of_blocks(cold))
        assert cold.poisoned() == []
        assert len(without_self_tests(file.read_text("latin-1") for file in disk.rglob("*.bucket"))) == 10
        assert_only_ciphertext(cold, disk)
    with disk_store(tmp_path, "--enable_offload=true") as store, live_engine(store, **two_ranks) as warm:
        assert_loads_everything(warm)
    assert sorted(path.name for path in disk.iterdir() if path.is_dir()) == ["kvledger-0", "kvledger-1"]


@pytest.mark.deep
def test_files_that_were_moved_from_the_top_folder_are_served(tmp_path, disk, monkeypatch):
    settings = OWNER | {"enable_offload": True}
    with monkeypatch.context() as earlier_release:
        top = SsdFolder(disk, os.open(disk, os.O_RDONLY))
        earlier_release.setattr("kvledger.mooncake.native_setup.claim_ssd_folder", lambda _: top)
        with disk_store(tmp_path, "--enable_offload=true") as store, live_engine(store, **settings) as cold:
            cold.serve("cold", PROMPT)
            store.await_eviction(keys_of_blocks(cold))
    (disk / "kvledger-0").mkdir()
    for file in [*disk.glob("*.bucket"), *disk.glob("*.meta")]:
        file.rename(disk / "kvledger-0" / file.name)
    with disk_store(tmp_path, "--enable_offload=true") as store, live_engine(store, **settings) as warm:
        assert_loads_everything(warm)


@pytest.mark.parametrize(
    ("flag", "settings", "ranks"),
    [
        pytest.param("--enable_offload=true", {"enable_offload": True}, 2, id="parts from the SSD tier"),
        pytest.param("--root_fs_dir={}", {"local_buffer_size": "16MiB"}, 1, id="files of the master"),
    ],
)
def test_a_rank_has_the_buffer_that_reads_from_disk_need(tmp_path, disk, flag, settings, ranks):
    with (
        disk_store(tmp_path, flag.format(disk)) as store,
        live_engine(store, heads=2, **OWNER, **settings) as cold,
        live_engine(store, heads=2, ranks=ranks, **settings) as warm,
    ):
        cold.serve("cold", PROMPT)
        store.await_eviction(keys_of_blocks(cold))
        assert_loads_everything(warm)


@pytest.mark.parametrize(("writers", "readers"), [(1, 2), (2, 1)])
def test_an_engine_that_starts_before_the_ssd_tier_reads_other_sizes_from_it(tmp_path, disk, writers, readers):
    with (
        disk_store(tmp_path, "--enable_offload=true") as store,
        live_engine(store, heads=2, ranks=readers, start_without_store=True) as early,
        live_engine(store, heads=2, ranks=writers, enable_offload=True, **OWNER) as owner,
    ):
        owner.serve("cold", PROMPT)
        store.await_eviction(keys_of_blocks(owner))
        assert_loads_everything(early)


@pytest.mark.parametrize(
    ("flag", "settings"),
    [
        pytest.param("--enable_offload=true", {"enable_offload": True}, id="the SSD tier"),
        pytest.param("--root_fs_dir={}", {"local_buffer_size": "16MiB"}, id="files of the master"),
    ],
)
def test_keys_knows_the_size_of_objects_on_disk_and_reads_them_back(tmp_path, disk, flag, settings):
    with disk_store(tmp_path, flag.format(disk)) as store, live_engine(store, **OWNER, **settings) as engine:
        engine.serve("cold", PROMPT)
        # On a busy host, objects may reach the master's list only after the request has ended.
        wait_until(lambda: len(keys_of_blocks(engine)) == 5)
        keys = keys_of_blocks(engine)
        store.await_eviction(keys)
        asked = ["keys", "--json", "--sample", "5", "--master-http", f"127.0.0.1:{store.metrics_port}"]
        shown = CliRunner().invoke(app, asked, env={"MOONCAKE_MASTER": store.master_address})
        stored_bytes = sum(store.client.get_size(key) for key in keys)
    (row,) = json.loads(shown.stdout)["namespaces"]
    assert (shown.exit_code, row["read_back"], row["broken"]) == (0, 5, 0)
    assert row["bytes"] == stored_bytes > 0
