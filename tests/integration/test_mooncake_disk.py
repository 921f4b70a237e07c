"""Mooncake's SSD tier behind `kvledger store`: objects reach the disk and survive the store, and a bad disk costs only hits."""

import contextlib
import ctypes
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
from kvledger.keys import KeySpace
from kvledger.labels import Label, customer_of
from kvledger.local_store.attachment import ensure_local_store, resize_local_store, show_local_store
from kvledger.mooncake.codes import is_final
from kvledger.mooncake.master_metrics import read_space
from kvledger.mooncake.ssd_folder import VARIABLE
from kvledger.settings.loading import load_settings
from tests.support.customers import in_memory, serve
from tests.support.disks import without_self_tests
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, live_engine, on_embedded
from tests.support.processes import wait_until
from tests.support.stores import Objects, files_in, store_service

pytestmark = [pytest.mark.mooncake_interface, pytest.mark.starts_first]

MIB = 1 << 20
SOME = list(range(8))


class Host:
    """`kvledger store` with a disk. Each start has a new master, so only the files outlive a store."""

    def __init__(self, folder, stack):
        self.folder, self.disk, self.log, self.stack = folder, folder / "disk", folder / "store.log", stack

    def start(self, variables=None, **values):
        # Mooncake leases an object to write it. A short lease lets a small memory take many objects.
        flags = "--enable_offload=true", "--default_kv_lease_ttl=4s"
        self.values = self.stack.enter_context(cluster(self.folder, *flags)) | values
        self.process = self.stack.enter_context(store_service(self.log, variables, **self.values))

    def objects(self, **facts):
        return self.stack.enter_context(contextlib.closing(Objects(self.values["master_server_address"], **facts)))

    def end(self, how):
        self.process.send_signal(how)
        self.process.wait(HANG_S)

    def fill_and_kill(self):
        self.start()
        self.objects().put(SOME)
        wait_until(lambda: len(files_in(self.disk)) == len(SOME) and files_in(self.disk)[-1].stat().st_size)
        self.end(signal.SIGKILL)

    def info(self):
        return show_local_store(load_settings(self.values, {}))


@pytest.fixture
def host(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Host(tmp_path, stack)


@pytest.fixture
def start_local_store(tmp_path, monkeypatch):
    """Starts the local store with `enable_offload`."""
    (tmp_path / "disk").mkdir()
    monkeypatch.setenv(VARIABLE, str(tmp_path / "disk"))
    monkeypatch.setenv("MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES", str(256 * MIB))
    values = {"embedded_dir": str(tmp_path / "store"), "global_segment_size": "16MiB", "enable_offload": True}
    with contextlib.ExitStack() as stack:

        def start(**changes):
            lease = ensure_local_store(load_settings(values | changes, {}))
            stack.callback(lease.stop)
            return lease

        yield start


def test_an_engine_needs_no_setting_to_hit_what_a_killed_local_store_left_in_its_tier(start_local_store, tmp_path):
    first = start_local_store()
    with live_engine(first, around=on_embedded(tmp_path / "store")) as cold:
        cold.serve("cold", PROMPT)
        keys = without_self_tests(cold.stored_keys())

        def all_is_written():
            records = b"".join(file.read_bytes() for file in (tmp_path / "disk").rglob("*.meta"))
            return all(key.encode() in records for key in keys)

        wait_until(all_is_written, pause_s=0.1)
    os.kill(first.info.pid, signal.SIGKILL)
    assert first.wait_ended(HANG_S)
    second = start_local_store(enable_offload=False)
    assert second.info.ssd_tier
    with live_engine(second, around=on_embedded(tmp_path / "store")) as warm:
        assert warm.serve("warm", PROMPT) == 16
        assert warm.ranks[0].connector.rank_side.parts.storage.rank_buffer_bytes, "other tensor parallel sizes need it"
        warm.assert_outputs()


@pytest.mark.deep
def test_a_stop_keeps_the_last_objects_also_those_in_added_memory(start_local_store, tmp_path):
    first = start_local_store()
    resize_local_store(load_settings({"embedded_dir": str(tmp_path / "store")}, {}), 48 * MIB)
    with contextlib.closing(Objects(first.master_address, size=MIB)) as objects:
        objects.put(range(36))
    first.stop()
    with contextlib.closing(Objects(start_local_store().master_address, size=MIB)) as objects:
        assert objects.right(range(36)) == list(range(36))
        wait_until(lambda: objects.client.on_disk(["0"]) == [0], pause_s=0.2)  # a hit returns to memory


@pytest.mark.deep
def test_a_changed_file_costs_a_hit_and_no_answer(start_local_store, tmp_path):
    first = start_local_store()
    with live_engine(first, around=on_embedded(tmp_path / "store")) as cold:
        cold.serve("cold", PROMPT)
    first.stop()
    for file in files_in(tmp_path / "disk"):
        file.write_bytes(file.read_bytes()[:-24] + b"x" * 8 + file.read_bytes()[-16:])
    with live_engine(start_local_store(), around=on_embedded(tmp_path / "store")) as warm:
        warm.serve("warm", PROMPT)
        warm.assert_outputs()
        faults = warm.ranks[0].connector.rank_side.snapshot().faults
        assert list(faults) == ["get CHECKSUM_MISMATCH", "get wrong checksum"]  # the cipher's code, and its meaning


def test_a_running_store_without_the_tier_is_said(start_local_store, tmp_path, caplog):
    start_local_store(enable_offload=False)
    start_local_store()
    assert f"Mooncake's SSD tier in {tmp_path / 'disk'} is not used" in caplog.text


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
    assert read_space(host.values["master_http"]).capacity["disk"] == 64 * MIB
    host.end(signal.SIGTERM)
    host.start(disk_size="64MiB")
    assert 56 * MIB < most <= 64 * MIB
    assert len(host.objects().right(range(2496, 2560))) == 64


def test_a_get_that_is_larger_than_the_owners_buffer_arrives(host):
    host.start(global_segment_size="64MiB")
    host.objects(size=MIB).put(range(40))
    host.end(signal.SIGTERM)
    host.start({"MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES": str(16 * MIB)})
    assert host.objects(size=MIB).right(range(40)) == list(range(40))


@pytest.mark.parametrize("command", ["clear ns --force --yes", "forget --cache-salt a"])
def test_a_removal_fails_while_files_remain_and_its_remedy_removes_them(host, command):
    label = Label(customer_of("a"))
    keys = KeySpace(namespace="ns").object_keys(shard=0, names=[b"a" + label.suffix, b"b" + label.suffix])
    # Mooncake 0.3.15 deletes the files of removed objects a little later, unless the store ends first.
    host.start({"MOONCAKE_OFFLOAD_RECLAIM_INTERVAL_SECONDS": "3600"})
    memory = ctypes.create_string_buffer(4096)
    assert host.objects().client.put(keys, [[ctypes.addressof(memory)]] * 2, [[4096]] * 2) == [0, 0]
    wait_until(lambda: read_space(host.values["master_http"]).used.get("disk") == 2 * 4096)
    config = json.dumps({"kv_connector_extra_config": host.values | {"ssd_tier_dir": None}})
    clear = [*command.split(), "--kv-transfer-config", config]
    files = set(files_in(host.disk))  # the signals of `forget` will get files, too
    for flags in ([], ["--disk-dir", str(host.disk)]):
        first = CliRunner().invoke(app, clear + flags)
        assert (first.exit_code, "files remain" in first.output, len(files & {*files_in(host.disk)})) == (1, True, 2)
    host.end(signal.SIGKILL)
    CliRunner().invoke(app, [*clear, "--ssd-tier-dir", str(host.disk)])
    assert files.isdisjoint(files_in(host.disk))


@pytest.mark.deep
def test_a_full_tier_keeps_an_object_that_is_read(host):
    host.fill_and_kill()
    host.start(disk_size="16MiB", global_segment_size="64MiB")
    objects, written = host.objects(), set(files_in(host.disk))
    for first in range(8, 136, 16):
        assert objects.right([0]) == [0]
        objects.put(range(first, first + 16))
        wait_until(lambda count=first + 16: written.update(files_in(host.disk)) or len(written) == count, pause_s=0.1)
    assert objects.right([0]) == [0]
    assert len(files_in(host.disk)) < 64


def test_a_cut_file_costs_only_its_own_object_and_only_once(host):
    host.fill_and_kill()
    assert stat.S_IMODE((host.disk / "kvledger-0").stat().st_mode) == 0o700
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
def test_a_disk_that_goes_costs_its_objects_and_one_line(host):
    host.fill_and_kill()
    host.start()
    objects = host.objects()
    shutil.rmtree(host.disk)
    wait_until(lambda: objects.client.exists(["0"]) == [0])
    objects.put(SOME)
    assert objects.right(SOME) == SOME
    assert host.log.read_text().count("costs hits: its directory is gone") == 1
    assert "gone" in host.info().disk_problem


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
    wait_until(lambda: said in host.info().disk_problem)
    assert host.log.read_text().count("costs hits") == 1


def test_a_folder_that_cannot_be_made_costs_one_line(host):
    host.disk.write_text("a file")
    host.start()
    assert host.log.read_text().count(f"the disk at {host.disk} costs hits") == 1
    assert host.info().segment_bytes == 16 * MIB


@contextlib.contextmanager
def cluster(folder, *flags):
    with running_master(folder, *flags) as master:
        yield {
            "master_server_address": master.master_address,
            "master_http": f"127.0.0.1:{master.metrics_port}",
            "global_segment_size": "16MiB",
            "ssd_tier_dir": str(folder / "disk"),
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
            first.wait(HANG_S)
        with store_service(tmp_path / "second.log", **settings | changes):
            assert objects.right(SOME) == SOME
        if (
            end == "terminate" or changes
        ):  # else a master that is asked may have forgotten the owner during a slow start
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
        with store_service(
            tmp_path / "old.log", variables, **settings | {"ssd_tier_dir": None, "enable_offload": True}
        ):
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


def test_forget_finds_a_tenants_files_and_the_secret_of_a_local_store_that_has_stopped(start_local_store, tmp_path):
    def metas():
        return b"".join(file.read_bytes() for file in tmp_path.glob("disk/**/*.meta"))

    store = start_local_store(tenant_id="team")
    with live_engine(store, around=on_embedded(tmp_path / "store"), tenant_id="team") as engine:
        serve(engine, "a")
        keys = in_memory(store)
        wait_until(lambda: all(key.encode() in metas() for key in keys), pause_s=0.1)
    store.stop()
    assert store.wait_ended(HANG_S)
    variables = {"KVLEDGER_EMBEDDED_DIR": str(tmp_path / "store"), "KVLEDGER_TENANT_ID": "team"}
    done = CliRunner().invoke(app, ["forget", "--cache-salt=a", f"--ssd-tier-dir={tmp_path / 'disk'}"], env=variables)
    assert done.exit_code == 0, done.output
    assert [key for key in keys if key.encode() in metas()] == []


def test_a_running_store_leaves_a_folder_that_is_opened_to_all(host):
    before = os.umask(0)  # Mooncake's own files must not look open, whatever the umask is
    try:
        host.fill_and_kill()
        host.start()
    finally:
        os.umask(before)
    objects = host.objects()
    wait_until(lambda: objects.right(SOME) == SOME, pause_s=0.2)
    subprocess.run(["chmod", "-R", "777", host.disk], check=True)
    wait_until(lambda: "kvledger store adopt" in host.info().disk_problem, pause_s=0.2)
    wait_until(lambda: objects.right(SOME) == [], pause_s=0.2)
    assert len(files_in(host.disk)) == len(SOME)
