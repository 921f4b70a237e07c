"""`scripts/mooncake_release.py` selects a Mooncake release that has no wheel for CPU, and kvledger works with that release."""

import subprocess
import sys
from pathlib import Path

import pytest

from kvledger.mooncake.host.installed import import_store
from scripts.mooncake_release import TIMEOUT_S, WHEEL
from tests.support.limits import HANG_S
from tests.support.processes import environment

pytestmark = pytest.mark.mooncake_interface

NEWEST = "0.3.14"

KEPT = """
import sys
from kvledger.settings.loading import load_settings
from kvledger.keys import KeySpace
from kvledger.mooncake.native import MooncakeClient
from kvledger.local_store.attachment import ensure_local_store
from kvledger.mooncake.host.installed import installed_distribution
from kvledger.mooncake.selftest import self_test

settings = load_settings({"embedded_dir": sys.argv[1], "embedded_linger_s": 0.0, "global_segment_size": 16 << 20}, {})
store = ensure_local_store(settings)
try:
    client = MooncakeClient.connect(store.storage(settings).client(), segment_bytes=0, buffer_bytes=0, name="test")
    kept = self_test(client, KeySpace(namespace="test", cache_prefix=""))
    client.close(5.0)
finally:
    store.stop()
print(*installed_distribution(), kept)
"""

PROBE = """
import sys
from kvledger.settings.loading import load_settings
from kvledger.mooncake.native import MooncakeClient
from kvledger.settings.storage import Storage

storage = Storage.at_master(load_settings({"master_server_address": sys.argv[1]}, {}))
client = MooncakeClient.connect(storage.client(), segment_bytes=0, buffer_bytes=0, name="test")
print(client.can_probe(), *client.probe(["missing"]), client.can_probe())
client.close(5.0)
"""


# An audit library for the loader (rtld-audit). A search for HIDDEN finds nothing, and a full path still loads.
HIDE = """
#include <string.h>
unsigned la_version(unsigned version) { return version; }
char *la_objsearch(char *name, void *cookie, unsigned flag) { return flag != 1 && strstr(name, HIDDEN) ? "/missing" : name; }
"""


def hide(library: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """New processes run as on a host whose loader does not know the library."""
    audit = folder / "hide.so"
    command = ["gcc", "-shared", "-fPIC", f'-DHIDDEN="{library}"', "-o", str(audit), "-xc", "-"]
    subprocess.run(command, input=HIDE, text=True, check=True, timeout=HANG_S)
    monkeypatch.setenv("LD_AUDIT", str(audit))


def python_with(release: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    shell = 'exports=$("$0" -m scripts.mooncake_release "$1") && eval "$exports" && shift && exec "$0" "$@"'
    command, root = ["sh", "-uc", shell, sys.executable, release, *arguments], Path(__file__).parents[2]
    return subprocess.run(
        command, check=False, cwd=root, env=environment(), capture_output=True, text=True, timeout=TIMEOUT_S
    )


def test_a_release_must_be_a_version() -> None:
    assert python_with("newest", "-c", "").returncode == 2


@pytest.mark.deep
def test_a_missing_system_library_names_its_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hide("libmlx5.so", tmp_path, monkeypatch)
    ended = python_with(NEWEST, "-c", KEPT, str(tmp_path / "store"))
    assert "StoreError" in ended.stderr
    assert "ibverbs-providers" in ended.stderr


@pytest.mark.deep
def test_the_embedded_store_keeps_an_object_where_only_pip_has_installed_cuda(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hide("libcudart.so", tmp_path, monkeypatch)
    assert "libcudart.so.13" in python_with(NEWEST, "-c", "import ctypes; ctypes.CDLL('libcudart.so.13')").stderr
    ended = python_with(NEWEST, "-c", KEPT, str(tmp_path / "store"))
    log = tmp_path / "store" / "daemon.log"
    assert ended.returncode == 0, ended.stderr + (log.read_text(encoding="utf-8") if log.exists() else "")
    assert ended.stdout.split() == [WHEEL, NEWEST, "True"]


@pytest.mark.deep
@pytest.mark.skipif(hasattr(import_store().MooncakeDistributedStore, "batch_probe_key"), reason="needs Mooncake 0.3.13")
def test_a_new_client_gets_answers_from_a_master_without_probes(bare_master: str) -> None:
    ended = python_with(NEWEST, "-c", PROBE, bare_master)
    assert ended.stdout.split() == ["True", "0", "False"], ended.stderr
