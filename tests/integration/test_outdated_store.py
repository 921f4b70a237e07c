"""A local store of 0.8.0 or earlier is refused, and `kvledger store stop` ends it."""

import json
import os
import socket
import threading

import pytest

from kvledger.errors import StoreError
from kvledger.local_store.attachment import ensure_local_store, running_local_store
from kvledger.local_store.daemon_socket import connect, read_line, socket_name
from kvledger.settings.loading import load_settings
from tests.support.commands import kvledger
from tests.support.limits import HANG_S

ANSWER_OF_0_8 = {
    "pid": 4711, "master_pid": 4712, "master_address": "127.0.0.1:1", "metrics_port": 1, "segment_bytes": 16 << 20,
    "log": "", "users": [], "stays_s": 1800.0, "owners": 1, "takes_requests": True, "shares_memory": True,
    "endpoints": [], "disk": "", "folders": [], "disk_bytes": 0, "ssd_tier": False, "disk_problem": "", "inherited": "",
    "resident_bytes": 0,
}  # fmt: skip


def answer_until_stopped(listener):
    while True:
        with listener.accept()[0] as connection:
            if json.loads(read_line(connection))["ask"] == "stop":
                listener.close()
                return
            connection.sendall(json.dumps(ANSWER_OF_0_8).encode() + b"\n")


@pytest.fixture
def outdated(tmp_path, monkeypatch):
    """The thread of a stand-in, because no test runs that release."""
    monkeypatch.setenv("KVLEDGER_EMBEDDED_DIR", str(tmp_path))
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(socket_name(tmp_path))
        listener.listen()
        listener.settimeout(HANG_S)
        daemon = threading.Thread(target=answer_until_stopped, args=(listener,), daemon=True)
        daemon.start()
        yield daemon
        kvledger("store", "stop")
        daemon.join(HANG_S)


def test_an_engine_is_refused_until_the_command_of_the_message_has_run(outdated):
    settings = load_settings({"global_segment_size": 16 << 20, "embedded_linger_s": 0}, os.environ)
    with pytest.raises(StoreError, match=r"0\.8\.0 or earlier.*`kvledger store stop`"):
        ensure_local_store(settings)
    stopped = kvledger("store", "stop")
    assert (stopped.exit_code, stopped.stdout.strip()) == (0, "the store has ended")
    outdated.join(HANG_S)
    ensure_local_store(settings).stop()


@pytest.mark.usefixtures("outdated")
@pytest.mark.parametrize("command", ["store show", "store resize 1GiB", "keys", "clear ns --force --yes", "doctor"])
def test_each_command_names_the_remedy(command):
    result = kvledger(*command.split())
    assert result.exit_code == 1
    assert "`kvledger store stop`" in " ".join(result.output.split())


def test_the_daemon_tells_running_engines_of_0_9_that_its_keys_have_tenants(tmp_path):
    with running_local_store(tmp_path, 16 << 20), connect(socket_name(tmp_path), HANG_S) as connection:
        connection.sendall(b'{"ask": "show"}\n')
        assert json.loads(read_line(connection))["has_tenants_in_keys"] is True
