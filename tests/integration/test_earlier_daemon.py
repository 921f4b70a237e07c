"""A local store during an upgrade: the code of one release meets the daemon of another release."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from kvledger.errors import StoreError
from kvledger.local_store import attachment
from kvledger.mooncake.host.installed import import_store
from kvledger.settings.loading import load_settings
from tests.support.commands import kvledger
from tests.support.earlier import unpack
from tests.support.limits import HANG_S
from tests.support.processes import environment

COMMIT = "b7d0c5a"
OLD_ENGINE = """
import os, sys
from kvledger.config import load_settings
from kvledger.mooncake.embedded import ensure_embedded
store = ensure_embedded(load_settings({"global_segment_size": 16 << 20, "embedded_linger_s": 0}, os.environ))
print(store.master_address, flush=True)
sys.stdin.read()
"""


@pytest.mark.skipif(hasattr(import_store(), "__path__"), reason="that commit finds the master only in Mooncake 0.3.13")
@pytest.mark.parametrize("variable", ["KVLEDGER_EMBEDDED_DIR", "XDG_RUNTIME_DIR"])
def test_the_store_outlives_the_old_engine_and_its_successor_is_of_today(
    tmp_path_factory, monkeypatch, variable
) -> None:
    code, folder = tmp_path_factory.mktemp("old"), tmp_path_factory.mktemp("s")  # a socket's path must be short
    unpack(COMMIT, code)
    monkeypatch.setattr(attachment, "_DEFAULT_DIRECTORY", str(folder / "default"))
    monkeypatch.delenv("KVLEDGER_EMBEDDED_DIR", raising=False)
    monkeypatch.setenv(variable, str(folder))
    settings = load_settings({"global_segment_size": 16 << 20, "embedded_linger_s": 0}, {variable: str(folder)})

    command, env = [sys.executable, "-c", OLD_ENGINE], environment(PYTHONPATH=str(code / "impl"))
    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as old:
        assert old.stdout is not None
        address = old.stdout.readline().strip()
        lease = attachment.ensure_local_store(settings)
    try:
        assert lease.master_address == address
        shown = json.loads(kvledger("store", "show", "--json").stdout)
        assert (shown["address"], shown["owners"], shown["processes"]) == (address, 1, None)
        with pytest.raises(StoreError):
            attachment.resize_local_store(settings, 64 << 20)
        assert kvledger("store", "stop").exit_code == 0
        assert lease.wait_ended(HANG_S)
        lease.renew(settings)
        assert lease.info.takes_requests
    finally:
        lease.stop()


ENGINE_DURING_AN_UPGRADE = """
import os, shutil, sys
from kvledger.settings.config import load_settings
from kvledger.local_store.lease import ensure_local_store
installed, today = sys.argv[1:]
shutil.rmtree(installed)
shutil.copytree(today, installed)
store = ensure_local_store(load_settings({"global_segment_size": 16 << 20, "embedded_linger_s": 0}, os.environ))
print(store.info.segment_bytes)
store.stop()
"""
SLOW_DAEMON = "import os, time; os.register_at_fork(after_in_child=lambda: time.sleep(1))"
"""On a busy host, the daemon runs long after its launcher has forked it."""


def test_a_running_engine_of_0_3_starts_the_daemon_that_an_upgrade_has_installed(tmp_path_factory) -> None:
    code, folder = tmp_path_factory.mktemp("old"), tmp_path_factory.mktemp("s")
    unpack("a9fd6cd", code)
    (code / "impl" / "sitecustomize.py").write_text(SLOW_DAEMON)
    command = [
        sys.executable,
        "-c",
        ENGINE_DURING_AN_UPGRADE,
        code / "impl/kvledger",
        Path(attachment.__file__).parents[1],
    ]
    env = environment(PYTHONPATH=str(code / "impl"), KVLEDGER_EMBEDDED_DIR=str(folder))
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout.split() == [str(16 << 20)], done.stderr
