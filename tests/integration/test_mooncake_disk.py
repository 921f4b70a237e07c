"""`disk_dir` with default settings: objects reach the disk and survive the store, and a bad disk costs only hits."""

import contextlib
import json
import os
import shutil
import signal
import stat
import subprocess

import pytest
from typer.testing import CliRunner

from harness.cluster import running_master
from kvledger.cli.app import app
from kvledger.local_store.lease import ensure_local_store, resize_local_store
from kvledger.mooncake.codes import is_final
from kvledger.mooncake.master_metrics import read_space
from kvledger.settings.config import load_settings
from tests.support.live import PROMPT, live_engine, on_embedded
from tests.support.processes import wait_until
from tests.support.stores import Objects, files_in, store_service

MIB = 1 << 20
SOME = list(range(8))


class Host:
    """The local store of one test, with a disk."""

    def __init__(self, folder, stack):
        self.disk, self.log, self.stack = folder / "disk", folder / "store" / "daemon.log", stack
        self.values = {
            "embedded_dir": str(folder / "store"),
            "global_segment_size": "16MiB",
            "disk_dir": str(self.disk),
        }

    def start(self, **values):
        self.settings = load_settings(self.values | values, {})
        self.lease = ensure_local_store(self.settings)
        self.stack.callback(self.kill)
        return self.lease

    def objects(self, **facts):
        return self.stack.enter_context(contextlib.closing(Objects(self.lease.master_address, **facts)))

    def kill(self):
        if self.lease.alive():
            os.kill(self.lease.pid, signal.SIGKILL)
        assert self.lease.wait_ended(30)

    def fill_and_kill(self):
        self.start()
        self.objects().put(SOME)
        wait_until(lambda: len(files_in(self.disk)) == len(SOME) and files_in(self.disk)[-1].stat().st_size)
        self.kill()

    def shown(self):
        config = json.dumps({"kv_connector_extra_config": self.values})
        return json.loads(CliRunner().invoke(app, ["store", "show", "--json", "--kv-transfer-config", config]).stdout)


@pytest.fixture
def host(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Host(tmp_path, stack)


def test_an_engine_needs_no_setting_to_hit_what_a_killed_store_left_on_its_disk(host, tmp_path):
    with live_engine(host.start(), around=on_embedded(tmp_path / "store")) as cold:
        cold.serve("cold", PROMPT)
        wait_until(lambda: host.shown()["disk_used_bytes"] == host.shown()["used_bytes"])
    host.kill()
    with live_engine(host.start(), around=on_embedded(tmp_path / "store")) as warm:
        assert warm.serve("warm", PROMPT) == 16
        assert warm.ranks[0].connector.rank_side._settings.rank_buffer_bytes, "other tensor parallel sizes need it"
        warm.assert_outputs()
    assert stat.S_IMODE((host.disk / "kvledger-0").stat().st_mode) == 0o700
    assert {stat.S_IMODE(file.stat().st_mode) for file in files_in(host.disk)} == {0o600}


@pytest.mark.deep
def test_a_stop_keeps_the_last_objects_also_those_in_added_memory(host):
    host.start()
    resize_local_store(host.settings, 48 * MIB)
    host.objects(size=MIB).put(range(36))
    host.lease.stop()
    host.start()
    assert host.objects(size=MIB).right(range(36)) == list(range(36))


@pytest.mark.deep
def test_the_folder_stays_within_its_size_and_keeps_the_youngest_objects(host):
    host.start(disk_size="64MiB", global_segment_size="128MiB")
    objects, most, written = host.objects(), 0, set()
    for first in range(0, 2560, 64):
        objects.put(range(first, first + 64))
        # Mooncake writes all waiting objects in any order, so they must not be more than the disk holds.
        wait_until(lambda count=first + 64: written.update(files_in(host.disk)) or len(written) == count, pause_s=0.1)
        used = subprocess.run(["du", "-sB1", host.disk], capture_output=True, check=False).stdout.split()[0]
        most = max(most, int(used))
    assert read_space(f"127.0.0.1:{host.lease.metrics_port}").capacity["disk"] == 64 * MIB
    host.lease.stop()
    host.start(disk_size="64MiB")
    assert 56 * MIB < most <= 64 * MIB
    assert len(host.objects().right(range(2496, 2560))) == 64


def test_a_cut_file_costs_only_its_own_object_and_only_once(host):
    host.fill_and_kill()
    os.truncate(files_in(host.disk)[3], 1000)
    files_in(host.disk)[5].with_suffix(".meta").write_bytes(b"\xff" * 9)
    host.start()
    objects = host.objects()
    lost = sorted(set(SOME) - set(objects.right(SOME)))
    assert len(lost) == 2
    assert all(map(is_final, objects.codes)), "no staging memory goes into quarantine"
    assert objects.client.exists(list(map(str, lost))) == [0, 0]
    objects.put(lost)
    assert objects.right(SOME) == SOME


@pytest.mark.deep
def test_a_changed_file_costs_a_hit_and_no_answer(host, tmp_path):
    with live_engine(host.start(), around=on_embedded(tmp_path / "store")) as cold:
        cold.serve("cold", PROMPT)
    host.lease.stop()
    for file in files_in(host.disk):
        file.write_bytes(file.read_bytes()[:-24] + b"x" * 8 + file.read_bytes()[-16:])
    with live_engine(host.start(), around=on_embedded(tmp_path / "store")) as warm:
        warm.serve("warm", PROMPT)
        warm.assert_outputs()
        assert list(warm.ranks[0].connector.rank_side.snapshot().faults) == ["get wrong checksum"]


@pytest.mark.deep
def test_a_disk_that_goes_costs_its_objects_and_one_line(host):
    host.fill_and_kill()
    host.start()
    objects = host.objects()
    shutil.rmtree(host.disk)
    wait_until(lambda: objects.client.exists(["0"]) == [0])
    objects.put(SOME)
    assert objects.right(SOME) == SOME
    assert host.log.read_text().count("costs hits: its folder is gone") == 1
    assert "gone" in host.shown()["disk_problem"]


@pytest.mark.deep
@pytest.mark.parametrize(("option", "said"), [("size=4m", "full"), ("ro", "Read-only")])
def test_a_full_or_read_only_disk_costs_one_line_and_the_memory_goes_on(host, option, said):
    host.disk.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", option, "none", host.disk], check=False).returncode:
        pytest.skip("needs the right to mount")
    host.stack.callback(subprocess.run, ["umount", "--lazy", host.disk], check=True)
    host.start(disk_size="1GiB")
    objects = host.objects()
    objects.put(range(160))
    assert objects.right(range(152, 160)) == list(range(152, 160))
    wait_until(lambda: said in (host.shown()["disk_problem"] or ""))
    assert host.log.read_text().count("costs hits") == 1


def test_a_folder_that_cannot_be_made_costs_one_line_in_the_engine(host, caplog):
    host.disk.write_text("a file")
    host.start()
    assert caplog.text.count(f"the disk at {host.disk} costs hits") == 1
    assert host.shown()["memory_bytes"] == 16 * MIB


def test_a_running_store_without_the_disk_is_said(host, caplog):
    host.start(disk_dir=None)
    host.start()
    assert f"the disk in {host.disk} is not used" in caplog.text


def test_an_engine_does_not_wait_for_a_long_scan(host, tmp_path):
    """The daemon is frozen in its scan, as it is while Mooncake keeps the interpreter lock."""
    (host.disk / "kvledger-0").mkdir(parents=True)
    for number in range(20_000):
        (host.disk / "kvledger-0" / f"{number}.bucket").touch()
    lease = host.start()
    os.kill(lease.pid, signal.SIGSTOP)
    assert host.shown()["scanning"]
    with live_engine(lease, around=on_embedded(tmp_path / "store"), retry_backoff_s=0.01) as engine:
        assert engine.serve("while it scans", PROMPT) == 0
        os.kill(lease.pid, signal.SIGCONT)
        wait_until(lambda: not host.shown()["scanning"] and engine.ranks[0].connector.rank_side._shared.owners())
        assert lease.alive()
        engine.serve("afterwards", [7, *PROMPT])
        assert engine.scheduler.kv_cache_manager.reset_prefix_cache()
        assert engine.serve("again", [7, *PROMPT]) == 20
        engine.assert_outputs()


@contextlib.contextmanager
def cluster(folder, *flags):
    with running_master(folder, *flags) as master:
        yield {
            "master_server_address": master.master_address,
            "master_http": f"127.0.0.1:{master.metrics_port}",
            "global_segment_size": "16MiB",
            "disk_dir": str(folder / "disk"),
        }


@pytest.mark.parametrize(
    ("end", "changes"),
    [
        ("kill", {}),
        pytest.param("terminate", {}, marks=pytest.mark.deep),
        pytest.param("kill", {"master_http": "off"}, marks=pytest.mark.deep),
    ],
)
def test_a_quick_restart_under_the_same_master_keeps_the_objects(tmp_path, end, changes):
    with (
        cluster(tmp_path, "--enable_offload=true", "--client_ttl=5") as settings,
        contextlib.closing(Objects(settings["master_server_address"])) as objects,
    ):
        with store_service(tmp_path / "first.log", **settings) as first:
            objects.put(SOME)
            wait_until(lambda: read_space(settings["master_http"]).used.get("disk") == len(SOME) * objects.size)
            getattr(first, end)()
            first.wait(60)
        with store_service(tmp_path / "second.log", **settings | changes):
            assert objects.right(SOME) == SOME
        assert ("waiting until" in (tmp_path / "second.log").read_text()) == (end == "kill")


@pytest.mark.deep
def test_a_folder_of_0_2_0_is_served_after_a_quick_upgrade(tmp_path):
    """That release wrote several objects into a file, left its lock file empty, and never told the master that it left."""
    disk = tmp_path / "disk"
    disk.mkdir()
    variables = {"MOONCAKE_OFFLOAD_FILE_STORAGE_PATH": str(disk), "MOONCAKE_OFFLOAD_BUCKET_KEYS_LIMIT": "8"}
    with (
        cluster(tmp_path, "--enable_offload=true") as settings,
        contextlib.closing(Objects(settings["master_server_address"])) as objects,
    ):
        with store_service(tmp_path / "old.log", variables, **settings | {"disk_dir": None, "enable_offload": True}):
            objects.put(SOME)
            wait_until(lambda: read_space(settings["master_http"]).used.get("disk") == len(SOME) * objects.size)
        assert len(files_in(disk)) == 1
        (disk / "kvledger-0.lock").write_bytes(b"")
        with store_service(tmp_path / "new.log", **settings):
            assert objects.right(SOME) == SOME


def test_a_master_without_disks_costs_one_line_that_names_its_flag(tmp_path):
    with cluster(tmp_path) as settings, store_service(log := tmp_path / "log", **settings):
        assert "--enable_offload=true" in log.read_text()
        assert read_space(settings["master_http"]).capacity == {"memory": 16 * MIB}
