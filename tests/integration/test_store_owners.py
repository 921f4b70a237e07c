"""Several memory owners on real Mooncake: in the local store, and in `kvledger store` with a master's address."""

import contextlib
import ctypes
import os
import random
import re
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvledger.errors import ConfigError
from kvledger.local_store.attachment import LocalStore, ensure_local_store, resize_local_store
from kvledger.mooncake.master_http import read_page
from kvledger.settings.config import Settings
from kvledger.settings.loading import load_settings
from tests.support.commands import kvledger
from tests.support.limits import HANG_S
from tests.support.processes import environment, processes_with, wait_until
from tests.support.stores import client_of

MIB = 1 << 20
OBJECTS, SIZE = 120, 4096  # the master picks owners at random; an owner stays empty in 1 of 10^20 runs

# /proc shows only the environment that a process started with, so the command itself says what Mooncake finds.
STORE_COMMAND = """
import os, resource, sys
from kvledger.cli.app import main

class Watch:
    def find_spec(self, name, *_):
        if name == "mooncake":
            print(repr(os.environ["CUDA_VISIBLE_DEVICES"]), flush=True)

resource.setrlimit(resource.RLIMIT_NOFILE, (512, 1024))
sys.meta_path.insert(0, Watch())
main()
"""


def settings_for(folder: Path, owners: int, size: int = 48 * MIB) -> Settings:
    values = {"embedded_dir": str(folder), "embedded_linger_s": 0, "global_segment_size": size, "store_owners": owners}
    return load_settings(values, {})


@pytest.fixture
def three(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalStore]:
    """A store with three owners, started by an engine that sees a GPU."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    monkeypatch.setenv("KVLEDGER_EMBEDDED_DIR", str(tmp_path))
    store = ensure_local_store(settings_for(tmp_path, 3))
    yield store
    store.stop()


def by_owner(store: LocalStore, metric: str) -> list[int]:
    """The master's figures that are above 0."""
    page = read_page(f"127.0.0.1:{store.metrics_port}", "metrics").decode()
    return sorted(map(int, re.findall(rf"^segment_{metric}_bytes\S+ ([1-9]\d*)", page, re.MULTILINE)))


def test_objects_spread_over_all_owners_and_stay_when_the_store_grows(three: LocalStore, tmp_path: Path) -> None:
    settings, content = settings_for(tmp_path, 3), random.Random(0).randbytes(OBJECTS * SIZE)
    memory = ctypes.create_string_buffer(content, len(content))
    start = ctypes.addressof(memory)
    batch = [str(i) for i in range(OBJECTS)], [[start + i * SIZE] for i in range(OBJECTS)], [[SIZE]] * OBJECTS
    client = client_of(three.master_address)
    try:
        client.register(start, len(memory))
        assert client.put(*batch) == [0] * OBJECTS
        assert len(by_owner(three, "allocated")) == 3
        resize_local_store(settings, 80 * MIB)
        assert by_owner(three, "total_capacity") == [16 * MIB] * 5
        ctypes.memset(start, 0, len(memory))
        assert client.get(*batch) == [SIZE] * OBJECTS
        assert memory.raw == content
    finally:
        client.close(5)


def test_show_tells_the_number_and_an_engine_that_wants_more_is_warned(three, tmp_path, caplog) -> None:
    assert re.search(r"owners +3", kvledger("store", "show").stdout)
    assert "store_owners" not in caplog.text
    ensure_local_store(settings_for(tmp_path, 4)).release()
    assert "store_owners = 4" in caplog.text


def test_daemon_and_master_see_no_gpu(three: LocalStore) -> None:
    for pid in (three.info.pid, three.info.master_pid):
        assert b"CUDA_VISIBLE_DEVICES=" in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    assert os.environ["CUDA_VISIBLE_DEVICES"] == "0"


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_no_process_is_left_and_the_next_store_has_all_owners(three: LocalStore, tmp_path: Path, end: str) -> None:
    assert len(processes_with(str(tmp_path), "environ")) == 2
    if end == "kill":
        os.kill(three.info.pid, signal.SIGKILL)
    else:
        assert kvledger("store", "stop").exit_code == 0
    assert three.wait_ended(HANG_S)
    wait_until(lambda: not processes_with(str(tmp_path), "environ"))
    three.renew(settings_for(tmp_path, 3))
    assert by_owner(three, "total_capacity") == [16 * MIB] * 3


def test_too_many_owners_are_refused_before_anything_starts(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        ensure_local_store(settings_for(tmp_path, 4)).stop()
    assert (caught.value.field, caught.value.value) == ("store_owners", 4)
    assert not list(tmp_path.iterdir())


def test_the_store_command_gives_a_master_several_owners_that_see_no_gpu(store: LocalStore) -> None:
    before = by_owner(store, "total_capacity")
    env = environment(
        MOONCAKE_MASTER=store.master_address,
        KVLEDGER_GLOBAL_SEGMENT_SIZE="33MiB",
        KVLEDGER_STORE_OWNERS="2",
        CUDA_VISIBLE_DEVICES="0",
    )
    with contextlib.ExitStack() as stack:
        command = [sys.executable, "-c", STORE_COMMAND, "store"]
        process = stack.enter_context(subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True))
        stack.callback(process.kill)
        wait_until(lambda: sum(by_owner(store, "total_capacity")) == sum(before) + 33 * MIB, pause_s=0.1)
        assert by_owner(store, "total_capacity") == [16 * MIB, 17 * MIB, *before]
        assert resource.prlimit(process.pid, resource.RLIMIT_NOFILE) == (1024, 1024)
        process.terminate()
        lines = process.communicate(timeout=HANG_S)[0].splitlines()
    assert (process.returncode, lines[0], lines[-1]) == (0, "''", "memory owners: 2")
    assert by_owner(store, "total_capacity") == before
