"""The store beside the engines of its host: memory, cores, ports and logs."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from kvledger.local_store.attachment import (
    ensure_local_store,
    find_local_store,
    inherit_attachment,
    renew_linger,
    show_local_store,
)
from kvledger.local_store.socket_server import FIRST_ENGINE_S
from kvledger.settings.loading import load_settings
from tests.support.processes import environment, wait_until
from tests.support.stores import store_service

MIB = 1 << 20
START = """
import os, resource
from kvledger.settings.loading import load_settings
from kvledger.local_store.attachment import ensure_local_store
os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
os.nice(1)
resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, resource.RLIM_INFINITY))
ensure_local_store(load_settings({"global_segment_size": "16MiB"}, os.environ))
"""


@pytest.fixture
def here(tmp_path):
    """Settings for a local store, which ends with the test."""
    values = {"embedded_dir": str(tmp_path), "global_segment_size": "16MiB"}
    yield lambda **more: load_settings(values | more, {})
    if (left := find_local_store(load_settings(values, {}))) is not None:
        left.stop()


def oom_adjustment(pid):
    return int(Path(f"/proc/{pid}/oom_score_adj").read_text())


def test_the_daemon_ends_first_and_drops_or_names_the_limits_of_its_first_engine(here, tmp_path):
    env = environment(KVLEDGER_EMBEDDED_DIR=str(tmp_path))
    said = subprocess.run(
        [sys.executable, "-c", START], env=env, capture_output=True, text=True, timeout=120, check=True
    )
    info = show_local_store(here())
    assert oom_adjustment(info.pid) == 1000
    assert os.sched_getaffinity(info.pid) == os.sched_getaffinity(info.master_pid) >= os.sched_getaffinity(0)
    assert f"nice {psutil.Process(info.pid).nice()} of its first engine" in said.stderr


def test_a_store_at_a_master_ends_first_and_refuses_more_memory_than_the_host_has(bare_master, tmp_path):
    with store_service(
        log := tmp_path / "log", master_server_address=bare_master, global_segment_size="16MiB"
    ) as store:
        assert oom_adjustment(store.pid) == 1000
    with store_service(
        log, master_server_address=bare_master, global_segment_size=2 * psutil.virtual_memory().total
    ) as store:
        assert (store.poll(), "can give" in log.read_text()) == (1, True)


def test_a_start_that_fails_leaves_no_store(here):
    attachment = inherit_attachment(here())  # `kvledger serve`
    renew_linger(here())  # vLLM has read its arguments, and now fails to load the model
    attachment.release()
    wait_until(lambda: show_local_store(here()) is None, FIRST_ENGINE_S - 5, pause_s=0.1)


def test_the_command_grows_a_running_store_and_a_larger_store_is_said(here, tmp_path, caplog):
    ensure_local_store(here()).release()
    with store_service(tmp_path / "log", embedded_dir=str(tmp_path), global_segment_size="48MiB"):
        assert "memory 48 MiB" in (tmp_path / "log").read_text()
    ensure_local_store(here()).release()
    assert "50331648 bytes, more than the 16777216 asked for" in caplog.text


@pytest.mark.parametrize("joins", [False, True], ids=["local", "at a master"])
def test_the_command_survives_a_pause_of_its_host(here, bare_master, tmp_path, joins):
    where = {"master_server_address": bare_master if joins else None, "embedded_dir": str(tmp_path)}
    with store_service(tmp_path / "log", global_segment_size="16MiB", **where) as store:
        time.sleep(0.2)  # it waits for a signal by then
        store.send_signal(signal.SIGSTOP)
        time.sleep(1.2)  # longer than that wait
        store.send_signal(signal.SIGCONT)
        with pytest.raises(subprocess.TimeoutExpired):
            store.wait(1.5)
