"""A request that is wrong, or that the store cannot carry out, fails alone. The store goes on, with its objects."""

import contextlib
import ctypes
import json
import os
import socket
import subprocess
import sys

import pytest

from kvledger.errors import ConfigError, StoreError
from kvledger.local_store import memory_files
from kvledger.local_store.attachment import find_local_store, resize_local_store, show_local_store
from kvledger.local_store.daemon_socket import MEMORY_REQUEST, connect, read_answer, read_line, socket_name
from kvledger.mooncake.native import MooncakeClient
from kvledger.settings.loading import load_settings
from tests.support.limits import HANG_S
from tests.support.processes import environment, wait_until

pytestmark = pytest.mark.starts_first

MIB = 1 << 20
SIZE = 32 * MIB
DAEMON = f"""
import logging, sys, threading, time
from pathlib import Path
from kvledger.local_store import daemon, owners, store
from kvledger.runtime import times

folder = Path(sys.argv[1])

def let_fail(holder, name):
    real = getattr(holder, name)
    def call(*arguments, **named):
        while (folder / f"{{name}} hangs").exists():
            time.sleep(0.01)
        if (fails := folder / f"{{name}} fails").exists():
            fails.unlink()
            raise RuntimeError(f"{{name}} has failed")
        return real(*arguments, **named)
    setattr(holder, name, call)

for holder, name in [(threading.Thread, "start"), (owners.Owners, "add"), (store.Store, "watch_disk"), (store.Store, "info")]:
    let_fail(holder, name)
if sys.argv[2] == "impatient":
    times.RESIZE_TIMEOUT_S, times.CLOSE_S = 0.5, 0.0
store.MOST_OWNERS = 2  # the real number would take a minute
logging.basicConfig(level=logging.INFO)
listener = daemon.take_name(daemon.socket_name(folder))
listener.listen()
print(flush=True)
daemon._serve(listener, folder, "", daemon.Settings(global_segment_size={SIZE}), {HANG_S}, encrypted=False)
"""
"""The real daemon. A file in its folder makes a call hang, or fail once."""


class Daemon:
    def __init__(self, folder):
        self.folder = folder
        self.settings = load_settings({"embedded_dir": str(folder)}, {})
        self.attachment = find_local_store(self.settings)

    def connect(self):
        return connect(socket_name(self.folder), HANG_S)

    def ask(self, request):
        with self.connect() as guest:
            guest.sendall((request if isinstance(request, bytes) else json.dumps(request).encode()) + b"\n")
            return read_answer(read_line(guest))

    def show(self):
        info = show_local_store(self.settings)
        assert info is not None, self.log()
        return info

    def log(self):
        return (self.folder / "log").read_text(errors="replace")

    def takes_objects(self):
        settings, memory = self.attachment.storage(self.settings).client(), ctypes.create_string_buffer(4)
        client = MooncakeClient.connect(settings, segment_bytes=0, buffer_bytes=0, name="test")
        try:
            client.register(ctypes.addressof(memory), 4)
            return client.put([os.urandom(8).hex()], [[ctypes.addressof(memory)]], [[4]]) == [0]
        finally:
            client.close(HANG_S)


@pytest.fixture
def daemon(tmp_path, request):
    command = [sys.executable, "-c", DAEMON, tmp_path, getattr(request, "param", "")]
    with (
        (tmp_path / "log").open("w") as log,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, env=environment()) as process,
    ):
        try:
            process.stdout.readline()
            with contextlib.ExitStack() as stack:
                stack.callback((made := Daemon(tmp_path)).attachment.release)
                yield made
        finally:
            process.kill()


WRONG = {
    "deep nesting": (b"[" * 65_000, "RecursionError"),
    "linger NaN": ({"ask": "lease", "linger_s": float("nan")}, "linger_s = nan"),
    "linger endless": ({"ask": "lease", "linger_s": float("inf")}, "linger_s = inf"),
    "age": ({"ask": "lease", "max_age_s": 10**400}, "max_age_s = 1000"),
    "disk size": ({"ask": "lease", "disk_dir": "{}/disk", "disk_size": 2**70, "shares_folder": True}, "disk_size = 1"),
    "NUL": ({"ask": "lease", "disk_dir": "{}/a\0b"}, "disk_dir = "),
    "surrogate": ({"ask": "lease", "disk_dir": "{}/\ud800"}, "disk_dir = "),
    "long path": ({"ask": "lease", "disk_dir": "{}/" + "x" * 60_000}, "disk_dir = "),
    "no memory": ({"ask": "resize", "segment_bytes": 0, "may_empty": True}, "global_segment_size = 0"),
    "negative memory": ({"ask": "resize", "segment_bytes": -1, "may_empty": True}, "global_segment_size = -1"),
}


@pytest.mark.parametrize(("asked", "told"), WRONG.values(), ids=WRONG)
def test_a_wrong_request_is_refused_and_logged_and_changes_nothing(daemon, asked, told):
    if isinstance(asked, dict) and "disk_dir" in asked:
        asked = asked | {"disk_dir": asked["disk_dir"].format(daemon.folder)}
    before = daemon.show()
    with pytest.raises((ConfigError, StoreError), match=told):
        daemon.ask(asked)
    assert daemon.show() == before
    assert told in daemon.log()


@pytest.mark.parametrize("field", ["disk_dir", "max_age_s"])
def test_what_attachments_leave_behind_has_a_limit(daemon, field):
    """The names of disk tiers are in every answer, and each age has its own threads."""

    def flood():
        for number in range(300):
            value = f"{daemon.folder}/{number}{'/x' * 500}" if field == "disk_dir" else 86_400 + number
            daemon.ask({"ask": "lease", field: value})

    with pytest.raises(ConfigError, match=f"{field} = .*kvledger store stop"):
        flood()
    assert daemon.show().segment_bytes == SIZE


def test_growth_has_a_limit_because_each_step_takes_threads(daemon):
    resize_local_store(daemon.settings, 2 * SIZE)
    with pytest.raises(ConfigError, match="grown too often"):
        resize_local_store(daemon.settings, 3 * SIZE)
    assert resize_local_store(daemon.settings, SIZE, may_empty=True).segment_bytes == SIZE


def test_an_attachment_whose_thread_cannot_start_is_refused_and_may_be_repeated(daemon):
    request = {"ask": "lease", "linger_s": 600, "disk_dir": f"{daemon.folder}/disk"}
    (daemon.folder / "start fails").touch()
    with pytest.raises(StoreError, match="start has failed"):
        daemon.ask(request)
    assert (daemon.show().folders, daemon.show().stays_s) == ([], 0)
    assert daemon.ask(request).folders == [request["disk_dir"]]


def test_an_answer_that_cannot_be_made_becomes_a_refusal(daemon):
    (daemon.folder / "info fails").touch()
    with pytest.raises(StoreError, match="info has failed"):
        daemon.show()
    assert daemon.show().segment_bytes == SIZE


def test_a_tick_that_fails_is_logged(daemon):
    (daemon.folder / "watch_disk fails").touch()
    wait_until(lambda: "watch_disk has failed" in daemon.log())
    assert daemon.show().segment_bytes == SIZE


@pytest.mark.parametrize("size", [SIZE // 2, 2 * SIZE], ids=["smaller", "larger"])
def test_after_a_failed_resize_the_store_has_its_former_size(daemon, size):
    (daemon.folder / "add fails").touch()
    with pytest.raises(StoreError, match="add has failed"):
        resize_local_store(daemon.settings, size, may_empty=True)
    assert (daemon.show().segment_bytes, daemon.takes_objects()) == (SIZE, True)


@pytest.mark.parametrize("daemon", ["impatient"], indirect=True)
def test_a_resize_that_hangs_is_refused_and_no_second_one_begins(daemon):
    (hangs := daemon.folder / "add hangs").touch()
    for size in (2 * SIZE, 3 * SIZE):
        with pytest.raises(StoreError, match="has not finished"):
            resize_local_store(daemon.settings, size)
    assert daemon.takes_objects()
    with daemon.connect() as rank:  # it would not learn of the new memory
        rank.sendall(MEMORY_REQUEST)
        assert rank.recv(1) == b""
    hangs.unlink()
    wait_until(lambda: daemon.show().segment_bytes == 2 * SIZE)


def test_shared_memory_without_a_thread_fails_only_that_connection(daemon):
    (daemon.folder / "start fails").touch()
    with daemon.connect() as rank:
        rank.sendall(MEMORY_REQUEST)
        assert rank.recv(1) == b""
    assert resize_local_store(daemon.settings, 2 * SIZE).segment_bytes == 2 * SIZE
    assert "start has failed" in daemon.log()


@pytest.mark.parametrize("is_sealed", [True, False], ids=["sealed", "shrinks"])
def test_staging_memory_that_can_shrink_is_refused(daemon, is_sealed):
    """To read beyond a file's end would end the daemon with SIGBUS."""
    put, answers = b'{"keys": ["k"], "offsets": [0], "sizes": [65536], "keep": false}\n', []
    with (
        open(memory_files.create("staging", MIB) if is_sealed else daemon.folder / "staging", "w+b") as staging,
        daemon.connect() as rank,
        contextlib.suppress(ConnectionError),
    ):
        staging.truncate(MIB)
        rank.sendall(MEMORY_REQUEST)
        for descriptor in socket.recv_fds(rank, MIB, 8)[1]:
            os.close(descriptor)
        socket.send_fds(rank, [b"\n"], [staging.fileno()])
        rank.sendall(put)
        answers.append(read_line(rank))
        if not is_sealed:
            staging.truncate(0)
            rank.sendall(put.replace(b'"k"', b'"beyond the end"'))
            read_line(rank)
    assert daemon.show().segment_bytes == SIZE
    assert answers == [b"[0]\n"] * is_sealed
