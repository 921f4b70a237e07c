"""The local store's own secret: everybody who uses the store gets the same one, it lasts, and nobody else gets or plants it."""

import json
import os
import signal
import stat
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from typer.testing import CliRunner

from harness.cluster import running_master
from kvledger.cli.app import app
from kvledger.errors import StoreError
from kvledger.local_store import known_disk_tiers
from kvledger.local_store.attachment import connect_to_host, ensure_local_store, own_secret, stop_local_store
from kvledger.local_store.daemon_socket import ask_for_secret, default_directory
from kvledger.local_store.own_secret import FILE_NAME, OwnSecret
from kvledger.local_store.store_secret import with_store_secrets
from kvledger.secret import Secret
from kvledger.settings.loading import load_settings
from tests.support.limits import HANG_S
from tests.support.secret_files import FIRST, SECOND, write_secrets
from tests.support.stores import store_service

NOBODY = 65534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")


@pytest.fixture
def values(tmp_path):
    """The settings of a local store, which ends with the test."""
    made = {"embedded_dir": str(tmp_path / "store"), "global_segment_size": "16MiB", "embedded_linger_s": 0}
    yield made
    stop_local_store(load_settings(made, {}))


@pytest.fixture
def start(values):
    """Attaches as an engine does. Returns the attachment and the secrets."""
    attached = []

    def start(**more):
        settings = load_settings(values | more, {})
        attached.append(store := ensure_local_store(settings))
        return store, with_store_secrets(store.storage(settings), store).store_secrets

    yield start
    for store in attached:
        store.release()


def kill(store):
    os.kill(store.info.pid, signal.SIGKILL)
    assert store.wait_ended(HANG_S)


def command(values, *words):
    config = json.dumps({"kv_connector_extra_config": values})
    return CliRunner().invoke(app, [*words, "--kv-transfer-config", config])


def test_engines_that_start_at_once_get_one_secret_that_shows_nowhere(start, values, tmp_path, caplog):
    caplog.set_level("DEBUG", "kvledger")
    with ThreadPoolExecutor(4) as pool:
        started = list(pool.map(lambda _: start(), range(4)))
    file = tmp_path / "store" / FILE_NAME
    material = bytes.fromhex(file.read_text())
    assert {secrets for _, secrets in started} == {(Secret(material),)}
    assert stat.S_IMODE(file.stat().st_mode) & 0o777 == 0o600
    info = started[0][0].info
    daemon = psutil.Process(info.pid)
    printed = [command(values, *words.split()) for words in ("store show", "store show --json", "secret show")]
    assert Secret(material).fingerprint in printed[-1].output
    others = [path.read_text() for path in file.parent.iterdir() if path != file]
    said = [info, caplog.text, daemon.cmdline(), daemon.environ(), others, [one.output for one in printed]]
    assert material.hex()[:16] not in repr(said)


def test_the_next_store_has_the_same_secret(start):
    store, secrets = start()
    store.stop()
    assert start()[1] == secrets


@pytest.mark.parametrize("stale", [False, True])
def test_an_idle_engine_gives_its_secret_to_a_store_that_another_container_starts(start, tmp_path, stale):
    store, secrets = start()
    kill(store)
    (tmp_path / "store" / FILE_NAME).unlink()
    if stale:
        write_secrets(tmp_path / "store" / FILE_NAME, FIRST)
    assert start()[1] == secrets


def test_a_store_needs_no_writable_directory(start, values):
    values["embedded_dir"] = "/proc/kvledger-test"
    store, secrets = start()
    assert len(secrets) == 1
    assert start()[1] == secrets
    kill(store)
    assert start()[1] == secrets


def test_the_secret_lies_beside_the_files_of_the_ssd_tier(start, values, tmp_path, monkeypatch):
    (tmp_path / "ssd").mkdir()
    monkeypatch.setenv("MOONCAKE_OFFLOAD_FILE_STORAGE_PATH", str(tmp_path / "ssd"))
    monkeypatch.setenv("MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES", str(16 << 20))
    store, secrets = start(enable_offload=True)
    store.stop()
    values["embedded_dir"] = str(tmp_path / "a new container")
    assert start(enable_offload=True)[1] == secrets


def test_other_choices_make_no_secret(start, tmp_path):
    file = write_secrets(tmp_path / "secret", SECOND, FIRST)
    assert start(store_secret=file)[1] == (Secret(SECOND), Secret(FIRST))
    for choice in ({"store_secret": "off"}, {"transfer_mode": "direct"}, {"secret_file": file}):
        assert start(**choice)[1] == ()
    assert not (tmp_path / "store" / FILE_NAME).exists()


def test_the_commands_rotate_the_secret_of_a_running_store(start, values):
    before, (old,) = start()
    rotated = command(values, "secret", "rotate")
    new, still_read = start()[1]
    assert (still_read, new.fingerprint in rotated.output) == (old, True)
    assert command(values, "secret", "rotate").exit_code == 1
    kill(before)  # an engine with only the old secret must not undo the rotation
    store, secrets = start()
    assert secrets == (new, old)
    assert command(values, "secret", "retire").exit_code == 0
    assert start()[1] == (new,)
    store.stop()
    assert new.fingerprint in command(values, "secret", "show").output


def test_a_storage_node_has_no_secret(tmp_path):
    with running_master(tmp_path) as cluster:
        values = {"master_server_address": cluster.master_address, "global_segment_size": "16MiB"}
        with store_service(tmp_path / "log", local_hostname="127.0.0.1", **values):
            with connect_to_host(load_settings(values, {})) as guest, pytest.raises(StoreError, match="only the local"):
                ask_for_secret(guest)
            assert "name the secret's FILE" in command(values, "secret", "show").output


def test_without_a_store_the_secret_needs_a_file():
    with pytest.raises(StoreError, match="cannot be kept in /proc/kvledger-test"):
        own_secret(load_settings({"embedded_dir": "/proc/kvledger-test"}, {}))


def link_to(path):
    path.rename(path.with_name("elsewhere"))
    path.symlink_to("elsewhere")


@pytest.mark.parametrize(
    "spoil",
    [
        pytest.param(lambda file: file.chmod(0o640), id="readable file"),
        pytest.param(lambda file: os.chown(file, NOBODY, NOBODY), id="foreign file", marks=needs_root),
        pytest.param(link_to, id="linked file"),
        pytest.param(lambda file: file.parent.chmod(0o1777), id="open directory"),
        pytest.param(lambda file: os.chown(file.parent, NOBODY, NOBODY), id="foreign directory", marks=needs_root),
        pytest.param(lambda file: link_to(file.parent), id="linked directory"),
    ],
)
def test_a_secret_that_another_user_could_know_is_not_used(tmp_path, monkeypatch, spoil):
    monkeypatch.setattr(known_disk_tiers, "_DEFAULT_DIRECTORY", str(tmp_path / "var"))
    monkeypatch.setattr("kvledger.local_store.daemon_socket._DEFAULT_DIRECTORY", str(tmp_path / "tmp"))
    (tmp_path / "var").mkdir(mode=0o700)
    write_secrets(tmp_path / "var" / FILE_NAME, FIRST)
    assert OwnSecret(default_directory(), None).materials() == [FIRST]
    spoil(tmp_path / "var" / FILE_NAME)
    materials = OwnSecret(default_directory(), None).materials()
    assert materials != [FIRST]
    assert OwnSecret(default_directory(), None).materials() == materials
