"""The store of the chart and of the compose file, as real processes."""

import ctypes
import mmap
import re
import subprocess
from pathlib import Path

import pytest

from kvledger.mooncake.native import MooncakeClient
from kvledger.settings.loading import load_settings
from kvledger.settings.storage import Storage
from tests.support.pods import Fleet, of_chart, of_compose
from tests.support.processes import wait_until

pytestmark = pytest.mark.long

ROUND_TRIP = """
import os
from kvledger.cli.doctor import round_trip
from kvledger.settings.loading import load_settings
print([finding.well for finding in round_trip(load_settings({}, os.environ))])
"""
"""What `kvledger serve` asks of the store before it loads vLLM."""


@pytest.mark.parametrize("source", [of_chart, of_compose])
def test_the_probes_follow_the_store_through_the_death_of_its_master(source, tmp_path):
    containers = source("org/model")
    with Fleet(containers, tmp_path) as fleet:
        master, owner = fleet.start("master"), fleet.start("owner")
        fleet.prepare("engine")
        assert fleet.execute("engine", "python", "-c", ROUND_TRIP).stdout == "[True]\n"

        master.kill()
        wait_until(lambda: not fleet.passes("owner", "readiness"), 120, pause_s=1)
        assert fleet.failing("master") == set(containers["master"].probes)
        assert fleet.failing("owner") == {"readiness"}

        fleet.start("master")
        wait_until(lambda: fleet.passes("owner", "readiness"), 120, pause_s=1)
        assert fleet.execute("engine", "python", "-c", ROUND_TRIP).stdout == "[True]\n"

        owner.terminate()
        assert owner.wait(90) == 0
        assert fleet.failing("owner") == set(containers["owner"].probes)


@pytest.mark.parametrize("source", [of_chart, of_compose])
def test_commands_in_the_engines_container_use_its_secret(source, tmp_path):
    with Fleet(source("org/model"), tmp_path) as fleet:
        fleet.start("master")
        fleet.start("owner")
        fleet.prepare("engine")
        shown = fleet.execute("engine", "kvledger", "secret", "show")
        adopted = fleet.execute("engine", "kvledger", "secret", "adopt", "--master-http=127.0.0.1:9003")
    [fingerprint] = re.findall(r"^fingerprint of the secret: (\w+)$", shown.stdout, re.MULTILINE)
    assert "warning" not in shown.stdout
    assert (adopted.returncode, f"with secret {fingerprint}" in adopted.stdout) == (0, True), adopted.stdout


SHARE = """
import os
from kvledger.settings.loading import load_settings
from kvledger.local_store.attachment import connect_to_host
from kvledger.local_store.shared_memory import SharedMemory
shared = SharedMemory(None, lambda: connect_to_host(load_settings({}, os.environ)), "rank")
shared.start()
print(bool(shared._view.spans))
"""


def test_the_engine_of_the_compose_file_maps_the_memory_of_its_owner_from_another_network(tmp_path):
    apart = ["unshare", "--net", "--pid", "--fork", "--mount-proc"]
    apart *= subprocess.run([*apart, "true"], check=False, capture_output=True).returncode == 0
    with Fleet(of_compose("org/model"), tmp_path) as fleet:
        fleet.start("master")
        fleet.start("owner")
        assert fleet.execute("engine", *apart, "python", "-c", SHARE).stdout == "True\n"


def test_an_owner_refuses_a_status_file_that_it_cannot_write(tmp_path):
    with Fleet(of_compose("org/model"), tmp_path) as fleet:
        fleet.start("master")
        done = fleet.execute("owner", "kvledger", "store", f"--status-file={tmp_path}/missing/status")
    assert done.returncode == 1
    assert "--status-file" in done.stdout


def resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * mmap.PAGESIZE


def test_the_master_needs_less_than_4_kib_for_an_object(tmp_path):
    """docs/guides/kubernetes.md sizes the master by this bound."""
    batches, batch, data = 100, 200, ctypes.create_string_buffer(64)
    with Fleet(of_compose("org/model"), tmp_path) as fleet:
        master = fleet.start("master")
        settings = load_settings({"master_server_address": fleet.local("master:50051")}, {})
        client = MooncakeClient.connect(
            Storage.at_master(settings).client(), segment_bytes=64 << 20, buffer_bytes=0, name="test"
        )
        fleet.callback(client.close, 5)
        client.register(ctypes.addressof(data), len(data))
        before = resident_bytes(master.pid)
        for first in range(0, batches * batch, batch):
            keys = [f"{number:0128}" for number in range(first, first + batch)]
            assert client.put(keys, [[ctypes.addressof(data)]] * batch, [[len(data)]] * batch) == [0] * batch
        each = (resident_bytes(master.pid) - before) // (batches * batch)
    print(f"{each} bytes for each object")
    assert 128 < each < 4096
