"""The local store remembers the folder of `kvledger store`, and comes back after a crash with the settings that it had."""

import json
import os
import signal

from kvledger.local_store.attachment import resize_local_store
from kvledger.mooncake.master_metrics import read_space
from kvledger.settings.loading import load_settings
from tests.support.commands import kvledger
from tests.support.limits import HANG_S

MIB = 1 << 20


def store_command(*arguments):
    result = kvledger("store", *arguments)
    assert result.exit_code == 0, result.output
    return result.stdout


def test_the_store_only_remembers_the_folder_and_show_names_its_problem(start_store, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    info = start_store("service", disk_dir="disk", disk_size="1GiB").info
    assert (info.disk, info.disk_bytes, info.ssd_tier) == (str(tmp_path / "disk"), 1024 * MIB, False)
    assert read_space(f"127.0.0.1:{info.metrics_port}").capacity == {"memory": 16 * MIB}
    assert f"1 GiB in {tmp_path / 'disk'}, 0 bytes used\n" in store_command("show")
    shown = json.loads(store_command("show", "--json"))
    assert (shown["disk_bytes"], shown["disk_used_bytes"]) == (1024 * MIB, 0)
    assert not (tmp_path / "disk").exists()

    start_store(disk_dir=str(tmp_path / "other"), disk_size="2GiB")
    assert [record.message for record in caplog.records if record.levelname == "WARNING"] == []

    (tmp_path / "disk").write_text("a file")
    assert "nothing can be written" in json.loads(store_command("show", "--json"))["disk_problem"]


def test_a_crashed_store_keeps_its_settings_whoever_restarts_it_until_it_is_stopped(start_store, tmp_path):
    lease = start_store("service", disk_dir=str(tmp_path / "disk"), disk_size="1GiB")
    resize_local_store(load_settings({}, os.environ), 32 * MIB)
    for killed in ("pid", "master_pid"):
        os.kill(getattr(lease.info, killed), signal.SIGKILL)
        assert lease.wait_ended(HANG_S)
        lease = start_store()
        assert lease.info.describe() == f"memory 32 MiB, disk 1 GiB in {tmp_path / 'disk'}"
    store_command("stop")
    assert start_store().info.describe() == "memory 16 MiB, no disk tier"


def test_stop_also_forgets_the_settings_of_a_store_that_has_crashed(start_store, tmp_path):
    lease = start_store("service", disk_dir=str(tmp_path / "disk"))
    os.kill(lease.info.pid, signal.SIGKILL)
    assert lease.wait_ended(HANG_S)
    store_command("stop")
    assert start_store().info.disk == ""


def test_neither_a_check_nor_a_later_engine_passes_its_folder_on(start_store, tmp_path, caplog):
    caplog.set_level("INFO", "kvledger")
    start_store("check", disk_dir=str(tmp_path / "check"))
    start_store(disk_dir=str(tmp_path / "later"))
    caplog.clear()
    assert start_store().info.disk == ""
    assert "no disk tier" in caplog.text
