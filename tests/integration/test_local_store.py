"""The local store: one per user, network and folder, found by later engines, outlives them, ends by itself and cleanly."""

import ctypes
import errno
import json
import logging
import os
import re
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from harness.cluster import used_bytes
from kvledger.errors import ConfigError, StoreError
from kvledger.local_store import attachment, launch, socket_server
from kvledger.local_store.attachment import (
    LocalStore,
    ensure_local_store,
    find_local_store,
    renew_linger,
    resize_local_store,
    running_local_store,
    show_local_store,
)
from kvledger.local_store.daemon_socket import peer, socket_name
from kvledger.mooncake.host.addresses import check_master
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.native import MooncakeClient
from kvledger.runtime.syscalls import pidfd_open
from kvledger.settings.config import Settings
from kvledger.settings.loading import load_settings
from tests.support.limits import HANG_S
from tests.support.processes import environment, frozen, python

pytestmark = pytest.mark.starts_first

MIB = 1 << 20


def settings_for(folder: Path, *, linger_s: float = 0.0, segment_bytes: int = 16 * MIB) -> Settings:
    return load_settings(
        {"embedded_dir": str(folder), "embedded_linger_s": linger_s, "global_segment_size": segment_bytes}, {}
    )


@contextmanager
def ensured(settings: Settings) -> Iterator[LocalStore]:
    """As an engine has it, but ended in any case."""
    store = ensure_local_store(settings)
    try:
        yield store
    finally:
        left = store if store.alive() else find_local_store(settings)
        if left is not None:
            left.stop()


class Exits:
    """Waits for the end of processes that are nobody's children here."""

    def __init__(self, *pids: int) -> None:
        self._descriptors = [pidfd_open(pid) for pid in pids]

    def wait(self, timeout_s: float) -> bool:
        """Whether all have ended within the time."""
        deadline = time.monotonic() + timeout_s
        ended = all(select.select([one], [], [], max(0.0, deadline - time.monotonic()))[0] for one in self._descriptors)
        for one in self._descriptors:
            os.close(one)
        return ended


def transfer(store: LocalStore, operation: str, key: str, memory: "ctypes.Array[ctypes.c_char]") -> list[int]:
    """One `put` or `get` by a client of its own."""
    settings = store.storage(settings_for(store.directory)).client()
    client = MooncakeClient.connect(settings, segment_bytes=0, buffer_bytes=0, name="test")
    client.register(ctypes.addressof(memory), len(memory))
    codes: list[int] = getattr(client, operation)([key], [[ctypes.addressof(memory)]], [[len(memory)]])
    client.close(5)
    return codes


class EngineProcess(subprocess.Popen[str]):
    """Another process that takes an attachment, until it is killed or its input ends."""

    def __init__(self, folder: Path, script: str = "") -> None:
        command = [sys.executable, "-c", script or LEASE, str(folder)]
        super().__init__(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment())

    def daemon(self) -> int:
        """The daemon's process id, once the attachment is taken."""
        assert self.stdout is not None
        return int(self.stdout.readline())

    def __exit__(self, error_type, *details) -> None:
        if error_type is not None:
            self.kill()  # or a failed test would wait for a script that ignores the end of its input
        super().__exit__(error_type, *details)


LEASE = f"""
import sys
from kvledger.settings.loading import load_settings
from kvledger.local_store.attachment import ensure_local_store
values = {{"embedded_dir": sys.argv[1], "embedded_linger_s": 0.0, "global_segment_size": {16 * MIB}}}
store = ensure_local_store(load_settings(values, {{}}))
print(store.info.pid, flush=True)
sys.stdin.read()
"""


@pytest.fixture
def fake_mooncake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Gives the daemon's Python a Mooncake that is this code."""

    def make(code: str) -> None:
        folder = tmp_path / "path" / "mooncake"
        folder.mkdir(parents=True)
        (folder / "__init__.py").write_text(code)
        monkeypatch.setenv("PYTHONPATH", str(folder.parent))

    return make


def test_objects_outlive_the_engine_that_stored_them_and_later_engines_find_the_store(tmp_path: Path) -> None:
    with ensured(settings_for(tmp_path, linger_s=60)) as first:
        assert transfer(first, "put", "k", ctypes.create_string_buffer(b"kept", 4)) == [0]
        assert list_keys(first.metrics_port) == ["k"]
        first.release()
        first.release()
        assert not first.alive()  # as far as this attachment knows
        with ensured(settings_for(tmp_path)) as second:
            assert second.info.pid == first.info.pid
            memory = ctypes.create_string_buffer(4)
            assert transfer(second, "get", "k", memory) == [4]
            assert memory.raw == b"kept"


def test_the_store_ends_after_the_last_lease_and_leaves_nothing_but_its_log(tmp_path: Path) -> None:
    with ensured(settings_for(tmp_path)) as first, ensured(settings_for(tmp_path)) as second:
        assert first.info.pid == second.info.pid
        assert peer(first._connection) == (first.info.pid, os.geteuid())
        exits = Exits(first.info.pid, first.info.master_pid)
        first.release()
        assert second.alive()
        check_master(second.master_address, 5)
        second.release()
        assert exits.wait(socket_server.FIRST_ENGINE_S - 5), "it stays as if no engine had come"
    assert sorted(os.listdir(tmp_path)) == ["daemon.log"]
    log = (tmp_path / "daemon.log").read_text()
    assert "no engine has used the store" in log
    assert "Traceback" not in log


def test_engines_that_start_together_share_one_store(tmp_path: Path) -> None:
    with ExitStack() as running:
        engines = [running.enter_context(EngineProcess(tmp_path)) for _ in range(4)]
        (pid,) = {one.daemon() for one in engines}
        exits = Exits(pid)
    assert exits.wait(HANG_S)


def test_the_store_survives_the_engine_that_started_it(tmp_path: Path) -> None:
    """It is no child of the engine: another session, no zombie, and signals to the engine's group do not reach it."""
    with EngineProcess(tmp_path) as starter:
        pid = starter.daemon()
        with ensured(settings_for(tmp_path)) as store:
            assert store.info.pid == pid
            assert os.getsid(pid) not in (os.getsid(0), os.getsid(starter.pid))
            starter.kill()
            starter.wait(HANG_S)
            assert store.alive()
            check_master(store.master_address, 5)


def test_another_folder_is_another_store(tmp_path: Path) -> None:
    with ensured(settings_for(tmp_path / "a")) as one, ensured(settings_for(tmp_path / "b")) as other:
        assert one.info.pid != other.info.pid
        assert transfer(one, "put", "k", ctypes.create_string_buffer(1)) == [0]
        assert list_keys(one.metrics_port) == ["k"]
        assert list_keys(other.metrics_port) == []


def test_sigterm_ends_it_at_once_and_the_next_engine_starts_a_new_one(tmp_path: Path, request) -> None:
    """Also if its starter has blocked the signal, as `kvledger store` does."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    request.addfinalizer(lambda: signal.pthread_sigmask(signal.SIG_SETMASK, before))
    with ensured(settings_for(tmp_path, linger_s=60)) as old:
        exits = Exits(old.info.pid, old.info.master_pid)
        os.kill(old.info.pid, signal.SIGTERM)
        with ensured(settings_for(tmp_path)) as new:
            assert new.info.pid != old.info.pid
            assert exits.wait(HANG_S)
            assert old.wait_ended(HANG_S)
            assert new.alive()  # the old one has not taken the new one's socket along
            with ensured(settings_for(tmp_path)) as again:
                assert again.info.pid == new.info.pid


@pytest.mark.parametrize("killed", ["master", "daemon"])
def test_master_and_daemon_end_together_and_the_next_engine_starts_a_new_store(tmp_path: Path, killed: str) -> None:
    with ensured(settings_for(tmp_path, linger_s=60)) as old:
        exits = Exits(old.info.master_pid)
        os.kill(old.info.master_pid if killed == "master" else old.info.pid, signal.SIGKILL)
        assert exits.wait(HANG_S)
        assert old.wait_ended(HANG_S)
        if killed == "master":
            assert "mooncake_master ended by itself (status -9)" in (tmp_path / "daemon.log").read_text()
        with ensured(settings_for(tmp_path)) as new:
            assert new.info.pid != old.info.pid
            assert list_keys(new.metrics_port) == []


def test_a_later_engine_gets_the_memory_that_it_asks_for_and_hears_what_it_cannot_get(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with ensured(settings_for(tmp_path, segment_bytes=16 * MIB)) as store:
        checked = ensure_local_store(settings_for(tmp_path, segment_bytes=32 * MIB), role="check")
        assert (checked.segment_bytes, "less than the 33554432 asked for" in caplog.text) == (16 * MIB, True)
        later = ensure_local_store(settings_for(tmp_path, segment_bytes=32 * MIB))
        assert (later.info.pid, later.segment_bytes) == (store.info.pid, 32 * MIB)
        greedy = ensure_local_store(settings_for(tmp_path, segment_bytes=1 << 50))
        assert (greedy.segment_bytes, "cannot grow" in caplog.text) == (32 * MIB, True)


def test_rubbish_on_the_socket_costs_only_that_connection(tmp_path: Path) -> None:
    with ensured(settings_for(tmp_path)) as store:
        with socket.socket(socket.AF_UNIX) as rude:
            rude.settimeout(HANG_S)
            rude.connect(socket_name(tmp_path))
            for rubbish in (b"GET / HTTP/1.0\r\n", b"7\n", b'{"ask": []}\n', b"\xff\n"):
                rude.sendall(rubbish)
                assert "error" in json.loads(rude.recv(4096))
            rude.sendall(bytes(70000))
            with suppress(ConnectionResetError):  # it is not read to its end
                assert rude.recv(4096) == b""
        assert store.alive()


def test_leases_that_cannot_be_accepted_cost_no_flood_of_lines_and_come_later(tmp_path, monkeypatch, caplog) -> None:
    """The connection stays, so a loop that only asks again would say so for ever.

    No store runs here: without file descriptors, Mooncake's own threads abort the process or flood its log.
    """
    pauses = []
    monkeypatch.setattr(socket_server, "time", SimpleNamespace(sleep=pauses.append))
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as guest:
        listener.bind(socket_name(tmp_path))
        listener.listen()
        listener.setblocking(False)
        guest.connect(socket_name(tmp_path))
        serving = socket_server.SocketServer(listener=listener, store=None)
        with mock.patch.object(socket.socket, "accept", side_effect=OSError(errno.EMFILE, "Too many open files")):
            for _ in range(3):
                serving._accept_all(listener)
        assert (len(pauses), caplog.text.count("accept OSError"), serving._guests) == (3, 1, set())
        serving._accept_all(listener)
        (accepted,) = serving._guests
        accepted.connection.close()


def test_a_start_that_fails_tells_everybody_why(tmp_path, fake_mooncake, monkeypatch) -> None:
    fake_mooncake("raise ImportError('libibverbs.so.1: cannot open shared object file')")
    with pytest.raises(StoreError, match=r"libibverbs1.*daemon\.log"):
        ensure_local_store(settings_for(tmp_path / "store"))
    assert "libibverbs1" in (tmp_path / "store" / "daemon.log").read_text()
    monkeypatch.undo()
    with ensured(settings_for(tmp_path / "store")) as store:  # nothing is left in the way
        assert store.alive()


def test_a_start_that_crashes_tells_the_end_of_the_log(tmp_path, fake_mooncake) -> None:
    fake_mooncake("import os\nprint('the last words', flush=True)\nos.abort()")
    with pytest.raises(StoreError, match="the last words"):
        ensure_local_store(settings_for(tmp_path / "store"))


@pytest.mark.parametrize(
    ("end", "told"),
    [
        ("os._exit(7)", "with exit code 7"),
        ("os.kill(os.getpid(), signal.SIGKILL)", "by SIGKILL"),
        ("ctypes.string_at(0)", "by SIGSEGV"),
    ],
)
def test_a_start_that_ends_in_silence_tells_how_and_names_mooncakes_variables(
    tmp_path, fake_mooncake, monkeypatch, end, told
) -> None:
    fake_mooncake(f"import ctypes, os, signal\n{end}")
    monkeypatch.setenv("MC_REDIS_PASSWORD", "not for logs")
    with pytest.raises(StoreError, match=told) as caught:
        ensure_local_store(settings_for(tmp_path / "store"))
    assert "MC_REDIS_PASSWORD" in str(caught.value)
    assert "not for logs" not in str(caught.value)


CLIENT = f"""
import sys
from kvledger.local_store import attachment
from kvledger.mooncake.native import MooncakeClient
from kvledger.settings.loading import load_settings
values = {{"embedded_dir": sys.argv[1], "embedded_linger_s": 0.0, "global_segment_size": {16 * MIB}}}
settings = load_settings(values, {{}})
store = getattr(attachment, sys.argv[2])(settings)
client = MooncakeClient.connect(store.storage(settings).client(), segment_bytes=0, buffer_bytes=0, name="test")
print("health", client.health())
client.close(5)
"""


@pytest.mark.parametrize("function", ["ensure_local_store", "find_local_store"])
def test_a_variable_that_asks_for_calls_over_rdma_stops_neither_store_nor_client(tmp_path: Path, function: str) -> None:
    with ExitStack() as stack:
        if function == "find_local_store":
            stack.enter_context(ensured(settings_for(tmp_path)))
        ran = python("-c", CLIENT, str(tmp_path), function, MC_RPC_PROTOCOL="rdma")
    assert ran.returncode == 0, ran.stderr
    assert "health 0" in ran.stdout
    assert "MC_RPC_PROTOCOL" in ran.stderr


def test_a_start_that_hangs_is_ended(tmp_path, fake_mooncake, monkeypatch) -> None:
    fake_mooncake("import os, signal\nprint('pid', os.getpid(), flush=True)\nsignal.pause()")
    monkeypatch.setattr(launch, "START_TIMEOUT_S", 2.0)
    with pytest.raises(StoreError, match="import_store"):
        ensure_local_store(settings_for(tmp_path / "store"))
    (pid,) = re.findall(r"pid (\d+)", (tmp_path / "store" / "daemon.log").read_text())
    with suppress(ProcessLookupError):
        assert Exits(int(pid)).wait(HANG_S)


def test_a_daemon_that_does_not_answer_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with ensured(settings_for(tmp_path, linger_s=60)) as store:
        monkeypatch.setattr(attachment, "JOIN_TIMEOUT_S", 0.3)
        with frozen(store.info.pid), pytest.raises(StoreError, match=rf"\b{store.info.pid}\b"):
            ensure_local_store(settings_for(tmp_path))
        assert store.alive()


@pytest.mark.parametrize("kind", ["a file", "a folder that others write to", "/tmp"])
def test_a_folder_that_is_not_this_users_alone_is_refused_and_never_to_be_changed(tmp_path: Path, kind: str) -> None:
    folder = Path("/tmp") if kind == "/tmp" else tmp_path / "it"
    if kind == "a file":
        folder.write_text("")
    elif folder != Path("/tmp"):
        folder.mkdir()
        folder.chmod(0o1777)
    with pytest.raises(ConfigError) as caught:
        ensure_local_store(settings_for(folder))
    assert (caught.value.field, caught.value.value) == ("embedded_dir", str(folder))
    assert "name another directory" in caught.value.remedy
    assert "chmod" not in str(caught.value)


def test_a_folder_that_cannot_be_written_costs_the_log_only(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    with ensured(settings_for(Path("/proc/self/nowhere"))) as store:
        assert transfer(store, "put", "k", ctypes.create_string_buffer(1)) == [0]
        assert store.info.log == ""
    assert "cannot be written" in caplog.text


@pytest.mark.parametrize("size", [1 << 20, 1 << 50])
def test_memory_that_cannot_be_is_refused_before_anything_starts(tmp_path: Path, size: int) -> None:
    with pytest.raises(ConfigError) as caught:
        ensure_local_store(settings_for(tmp_path, segment_bytes=size))
    assert (caught.value.field, caught.value.value) == ("global_segment_size", size)
    assert os.listdir(tmp_path) == []


# -- where the engine runs ---------------------------------------------------


NETWORK = """
import fcntl, os, socket, struct, subprocess, sys
with socket.socket() as any_socket:
    fcntl.ioctl(any_socket, 0x8914, struct.pack("16sh22x", b"lo", 1))  # SIOCSIFFLAGS, IFF_UP
"""
"""Begins a script on a network of its own: its loopback device is down."""

JOIN = """
import os
from kvledger.settings.loading import load_settings
from kvledger.local_store.attachment import ensure_local_store
print(ensure_local_store(load_settings({"global_segment_size": "16MiB"}, os.environ)).info.pid, flush=True)
"""

EVERYWHERE = (
    NETWORK
    + f"""
PRIVATE = "mkdir -p /tmp/kvledger-0 && mount -t tmpfs none /tmp/kvledger-0"  # not all of /tmp: this code may be there
subprocess.run(PRIVATE, shell=True, check=True)
ways = [
    ([], {{"HOME": "/root", "XDG_RUNTIME_DIR": "/run"}}),  # a login
    ([], {{}}),  # a service, or after the logout
    ([], {{"HOME": "/", "TMPDIR": "/var/tmp"}}),  # a batch job
    (["unshare", "--mount", "sh", "-c", PRIVATE + ' && exec "$@"', "sh"], {{}}),  # PrivateTmp
]
for before, environment in ways:
    environment |= {{name: os.environ[name] for name in ("PYTHONPATH", "PATH", "LD_LIBRARY_PATH") if name in os.environ}}
    subprocess.run([*before, sys.executable, "-c", {JOIN!r}], env=environment, check=True, timeout=100)
from kvledger.settings.loading import load_settings
from kvledger.local_store.attachment import find_local_store
find_local_store(load_settings({{}}, {{}})).stop()
"""
)


def run_apart(script: str, *arguments: str, apart: tuple[str, ...] = ("--net", "--mount")) -> str:
    """What a script prints that runs in namespaces of its own."""
    command = ["unshare", *apart, sys.executable, "-c", script, *arguments]
    return subprocess.run(command, env=environment(), check=True, stdout=subprocess.PIPE, text=True, timeout=300).stdout


def may_make_namespaces() -> bool:
    command = ["unshare", "--net", "--mount", "--pid", "true"]
    return (
        os.geteuid() == 0 and subprocess.run(command, check=False, capture_output=True, timeout=HANG_S).returncode == 0
    )


needs_root = pytest.mark.skipif(not may_make_namespaces(), reason="needs root, and the right to make namespaces")


@needs_root
def test_a_user_has_one_store_wherever_the_engine_starts_from() -> None:
    pids = run_apart(EVERYWHERE).split()
    assert len(pids) == 4
    assert len(set(pids)) == 1


@needs_root
def test_on_another_network_the_same_folder_is_another_store(tmp_path: Path) -> None:
    """Two containers with a network each, and one /tmp: the master of one is not there for the other."""
    script = NETWORK + LEASE.replace("sys.stdin.read()", "store.stop()")
    with ensured(settings_for(tmp_path, linger_s=60)) as store:
        assert int(run_apart(script, str(tmp_path), apart=("--net",))) != store.info.pid
        assert store.alive()


@needs_root
def test_it_can_be_stopped_from_another_pid_namespace(tmp_path: Path) -> None:
    script = LEASE.replace("sys.stdin.read()", "store.stop()")
    with ensured(settings_for(tmp_path, linger_s=60)) as store:
        run_apart(script, str(tmp_path), apart=("--pid", "--fork", "--mount-proc"))
        assert store.wait_ended(0)


@needs_root
def test_other_users_neither_get_an_answer_nor_give_one(tmp_path: Path) -> None:
    ask = """
import os, socket, sys
os.setuid(65534)
with socket.socket(socket.AF_UNIX) as guest:
    guest.connect("\\0" + sys.argv[1])
    try:
        guest.sendall(b'{"ask": "stop"}\\n')
        print(guest.recv(100))
    except OSError:  # it may be faster than the question
        print(b"")
"""
    answer = """
import os, socket, sys
os.setuid(65534)
with socket.socket(socket.AF_UNIX) as listener:
    listener.bind("\\0" + sys.argv[1])
    listener.listen()
    print(flush=True)
    sys.stdin.read()
"""
    command = [sys.executable, "-c", ask, socket_name(tmp_path)[1:]]
    with ensured(settings_for(tmp_path, linger_s=60)) as store:
        assert subprocess.run(command, check=True, capture_output=True, timeout=HANG_S).stdout == b"b''\n"
        assert store.alive()
    command[2] = answer
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as stranger:
        assert stranger.stdout is not None
        stranger.stdout.readline()
        with pytest.raises(StoreError, match=r"65534.*embedded_dir"):
            ensure_local_store(settings_for(tmp_path))


# -- how long it stays ---------------------------------------------------------


def test_the_longest_linger_time_counts_and_a_look_does_not_renew_it(tmp_path: Path) -> None:
    with ensured(settings_for(tmp_path, linger_s=600)) as patient, ensured(settings_for(tmp_path)) as hasty:
        patient.release()
        hasty.release()
        shown = show_local_store(settings_for(tmp_path))
        assert shown is not None
        assert shown.users == []
        assert 500 < shown.stays_s <= 600
        look = find_local_store(settings_for(tmp_path, linger_s=9000))
        assert look is not None
        look.release()
        again = show_local_store(settings_for(tmp_path))
        assert again is not None
        assert again.stays_s < shown.stays_s


def test_a_new_engine_keeps_the_store_alive_before_it_attaches(tmp_path: Path) -> None:
    with ensured(settings_for(tmp_path, linger_s=30)) as store:
        store.release()
        renew_linger(settings_for(tmp_path, linger_s=600))
        with ensured(settings_for(tmp_path)) as same:
            assert same.info.pid == store.info.pid
            assert same.info.stays_s > 500


def test_to_renew_the_linger_of_what_does_not_run_does_nothing(tmp_path: Path) -> None:
    renew_linger(settings_for(tmp_path))
    renew_linger(load_settings({"master_server_address": "127.0.0.1:1"}, {}))
    assert show_local_store(settings_for(tmp_path)) is None
    assert os.listdir(tmp_path) == []


BECOME = LEASE.replace("ensure_local_store", "inherit_attachment").replace(
    "sys.stdin.read()",
    "import os; os.execv(sys.executable, [sys.executable, '-c', 'import sys; print(); sys.stdin.read()'])",
)


def test_a_program_that_a_process_becomes_has_its_attachment(tmp_path: Path) -> None:
    with EngineProcess(tmp_path, BECOME) as server:
        exits = Exits(server.daemon())
        assert server.stdout is not None
        server.stdout.readline()
        shown = show_local_store(settings_for(tmp_path))
        assert shown is not None
        assert shown.users == [server.pid]
    assert exits.wait(HANG_S)


@pytest.mark.parametrize("end", ["store.release(); signal.pause()", "os.kill(os.getpid(), signal.SIGKILL)"])
def test_a_forked_child_does_not_hold_the_attachment(tmp_path: Path, end: str) -> None:
    fork = f"import os, signal\nsys.stdin.readline()\nif not os.fork():\n    sys.stdin.read(); os._exit(0)\n{end}"
    with EngineProcess(tmp_path, LEASE.replace("sys.stdin.read()", fork)) as engine:
        exits = Exits(engine.daemon())
        print("the daemon is watched, so it may end now", file=engine.stdin, flush=True)
        assert exits.wait(HANG_S)
        engine.kill()


# -- its memory ------------------------------------------------------------------


def test_growing_keeps_everything_and_a_smaller_store_begins_empty(tmp_path: Path) -> None:
    settings = settings_for(tmp_path)
    with ensured(settings) as store:
        assert transfer(store, "put", "k", ctypes.create_string_buffer(b"kept", 4)) == [0]
        grown = resize_local_store(settings, 64 * MIB)
        assert grown is not None
        assert grown.segment_bytes == 64 * MIB
        memory = ctypes.create_string_buffer(4)
        assert transfer(store, "get", "k", memory) == [4]
        assert memory.raw == b"kept"
        assert transfer(store, "put", "large", ctypes.create_string_buffer(30 * MIB)) == [0]
        assert used_bytes(store.metrics_port) > 30 * MIB
        for size, may_empty in ((32 * MIB, False), (8 * MIB, True), (65 * MIB, False), (1 << 50, True)):
            with pytest.raises(ConfigError) as caught:
                resize_local_store(settings, size, may_empty=may_empty)
            assert (caught.value.field, caught.value.value) == ("global_segment_size", size)
        assert transfer(store, "get", "k", memory) == [4]
        shrunk = resize_local_store(settings, 32 * MIB, may_empty=True)
        assert shrunk is not None
        assert shrunk.segment_bytes == 32 * MIB
        assert transfer(store, "get", "k", memory)[0] < 0
        assert transfer(store, "put", "k", memory) == [0]
        assert store.alive()


def test_the_helper_ends_what_it_started(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    with running_local_store(tmp_path, 16 * MIB) as store:
        exits = Exits(store.info.pid, store.info.master_pid)
        assert str(store.info.pid) in caplog.text
    assert exits.wait(HANG_S)
    with pytest.raises(StoreError, match="no answer from the master"):
        list_keys(store.metrics_port)


def test_a_guest_that_asks_after_a_failed_daemon_has_ended_hears_why(tmp_path, fake_mooncake, monkeypatch) -> None:
    fake_mooncake("raise ImportError('libibverbs.so.1: cannot open shared object file')")
    connect = attachment.connect

    def connect_slowly(*arguments):
        if (connection := connect(*arguments)) is not None:
            ended = select.poll()
            ended.register(connection, select.POLLRDHUP)
            assert ended.poll(60_000)
        return connection

    monkeypatch.setattr(attachment, "connect", connect_slowly)
    with pytest.raises(StoreError, match=r"libibverbs1.*what Mooncake says is in"):
        ensure_local_store(settings_for(tmp_path / "store"))
