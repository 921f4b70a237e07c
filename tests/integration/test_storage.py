"""Where the KV lives is resolved beside the settings, which stay as the user wrote them."""

import dataclasses
import os
import threading

import pytest

from kvledger.settings.loading import load_settings
from tests.support.commands import kvledger
from tests.support.live import PROMPT, FaultyConnector, connect_faulty_store, live_engine
from tests.support.storage import storage_of

LOCAL = {
    "store_secret": "auto",
    "master_server_address": None,
    "mode": "embedded",
    "global_segment_size": "16MiB",
    "embedded_linger_s": 0,
}
joined = []


def connect_and_note(settings, **named):
    joined.append(settings)
    return connect_faulty_store(settings, **named)


class Connector(FaultyConnector):
    parts = dataclasses.replace(FaultyConnector.parts, connect_store=connect_and_note)


def test_an_engine_on_the_local_store_keeps_its_settings_and_inherits_the_disk_tier(start_store, tmp_path):
    store = start_store(disk_dir=str(tmp_path / "disk"))
    with live_engine(store, transfer_mode="direct", **LOCAL) as engine:
        engine.serve("a", PROMPT)
        written = load_settings(engine.connector._kv_transfer_config.kv_connector_extra_config, os.environ)
        for storage in (engine.connector._sides.storage, engine.ranks[0].connector.rank_side.parts.storage):
            assert storage.settings == written
            assert (storage.settings.uses_local_store, storage.settings.disk_dir) == (True, None)
            assert (storage.master, storage.disk_dir) == (store.master_address, str(tmp_path / "disk"))
            assert not storage.is_direct


def test_an_own_client_gets_the_local_master_and_reads_any_setting_by_its_name(start_store):
    store = start_store()
    joined.clear()
    with live_engine(store, connector=Connector, cache_prefix="team", local_hostname="alpha", **LOCAL):
        seen = {(one.master_server_address, one.local_hostname, one.cache_prefix) for one in joined}
    assert seen == {(store.master_address, "127.0.0.1", "team")}


@pytest.mark.parametrize(("master_http", "of_old"), [("auto", "a:9003"), ("b:9", "a:9003"), ("off", None)])
def test_the_old_store_is_not_asked_at_the_new_masters_http_port(master_http, of_old):
    storage = storage_of({"master_server_address": "a:50051 to b:50051", "master_http": master_http})
    assert storage.old_store().master_http == of_old


@pytest.mark.parametrize("command", [["store"], ["doctor", "--storage-node"]])
@pytest.mark.parametrize(
    ("variables", "remedy"),
    [
        ({"KVLEDGER_DISK_DIR": "/disk"}, "rename the setting to ssd_tier_dir"),
        ({"KVLEDGER_GLOBAL_SEGMENT_SIZE": "0"}, "use a size above 0"),
        ({"KVLEDGER_GLOBAL_SEGMENT_SIZE": "auto", "KVLEDGER_MODE": "standalone-store"}, "such as 64GiB"),
    ],
)
def test_a_storage_node_refuses_what_only_an_engine_can_use(command, variables, remedy):
    result = kvledger(*command, MOONCAKE_MASTER="127.0.0.1:1", **variables)
    assert result.exit_code == 1
    assert remedy in " ".join(result.output.split())


def test_resolving_the_settings_does_not_touch_a_disk_that_may_hang(start_store, tmp_path, monkeypatch):
    disk = str(tmp_path / "disk")
    store = start_store(disk_dir=disk, disk_size="1GiB")
    settings, looked_at, lstat = load_settings({"disk_dir": disk}, {}), [], os.lstat

    def noting(path, **options):
        if threading.current_thread() is threading.main_thread():
            looked_at.append(os.fspath(path))
        return lstat(path, **options)

    monkeypatch.setattr(os, "lstat", noting)
    storage = store.storage(settings)
    assert disk not in looked_at
    assert (storage.disk_dir, storage.default_disk_size) == (disk, 1 << 30)
