"""`global_segment_size: auto` grows the local store to the size that the engine's warning advises."""

import logging
import os
import re

import pytest

from kvledger.cli.verify.store import config_for_check
from kvledger.errors import ConfigError
from kvledger.local_store import attachment
from kvledger.mooncake.host import memory
from kvledger.observe import store_size
from kvledger.settings.loading import load_settings
from kvledger.settings.place import decided, settings_here
from tests.support.commands import kvledger
from tests.support.live import PROMPT, live_engine, on_embedded

MIB = 1 << 20
GIB = 1 << 30
AUTO = {"global_segment_size": "auto"}
CLUSTER = {"master_server_address": "127.0.0.1:1"}


def size_now():
    return attachment.show_local_store(load_settings({}, os.environ)).segment_bytes


def warnings_in(caplog):
    return [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING and "kvledger" in one.name]


def test_engines_take_the_advised_size_once_if_the_host_has_it_and_keep_the_objects(start_store, caplog, monkeypatch):
    monkeypatch.setattr(store_size, "ENOUGH", 50_000)  # this engine's cache has only a few KiB
    store = start_store()

    def serve(size):
        caplog.clear()
        with live_engine(store, around=on_embedded(store.directory, global_segment_size=size)) as engine:
            return engine.serve("a", PROMPT)

    assert serve("16MiB") == 0
    (advised,) = re.findall(r"store resize (\d+)GiB", caplog.text)
    with monkeypatch.context() as small_host:
        small_host.setattr(memory, "memory_available", lambda: GIB)
        assert (serve("auto"), size_now()) == (16, 16 * MIB)
        (warning,) = warnings_in(caplog)
        assert f"'auto' wants {advised} GiB" in warning
    for _ in range(2):
        assert (serve("auto"), size_now(), warnings_in(caplog)) == (16, int(advised) * GIB, [])


def test_an_engine_that_loses_the_race_to_a_larger_engine_does_not_warn(start_store, monkeypatch, caplog):
    start_store()
    store = start_store(**AUTO)
    resize = attachment.resize_local_store

    def resize_second(settings, size):
        resize(settings, 64 * MIB)
        return resize(settings, size)

    monkeypatch.setattr(attachment, "resize_local_store", resize_second)
    store.grow_towards(32 * MIB, load_settings(AUTO, os.environ))
    assert (store.segment_bytes, size_now(), warnings_in(caplog)) == (64 * MIB, 64 * MIB, [])


def test_the_store_after_a_stop_gets_the_size_again(start_store):
    settings = load_settings(AUTO, os.environ)
    store = start_store()
    store.grow_towards(48 * MIB, settings)
    assert kvledger("store", "stop").exit_code == 0
    start_store()
    store.renew(settings)
    assert size_now() == 48 * MIB


@pytest.mark.parametrize("free_gib", [3.2, 5.9, 64, 500])
def test_a_size_that_memory_has_cut_fits_and_stays_when_a_restart_finds_a_little_more(monkeypatch, free_gib):
    free = int(free_gib * GIB)
    monkeypatch.setattr(memory, "memory_available", lambda: free)
    size = memory.grown_size(1000 * GIB, GIB, has=0)
    assert size > free / 2
    memory.check_segment(size, beside_engine=True)
    free = int(1.05 * free) - size
    assert memory.grown_size(1000 * GIB, size, has=size) == size


def test_auto_reaches_all_processes_and_a_stronger_source_replaces_it():
    variables = {"KVLEDGER_GLOBAL_SEGMENT_SIZE": " Auto "}
    assert "global_segment_size = 'auto'" in settings_here(decided({}, variables), {}).given()[0]
    assert not load_settings({"global_segment_size": "2GiB"}, variables).has_auto_size


def test_with_a_master_auto_is_refused_or_ignored_with_a_line():
    with pytest.raises(ConfigError, match=r"global_segment_size = 'auto'.*such as 64GiB"):
        load_settings(AUTO | CLUSTER, {})
    settings = settings_here(decided(AUTO | CLUSTER | {"mode": "standalone-store"}, {}), {})
    assert settings.rank_segment_bytes == 0
    assert "auto sizes only the local store" in settings.given()[-1]


def test_resize_refuses_auto(start_store):
    start_store()
    result = kvledger("store", "resize", "auto", "--yes")
    assert (result.exit_code, size_now()) == (1, 16 * MIB)
    assert "name a size" in result.output


def test_verify_takes_no_more_than_the_default(tmp_path):
    config = {"kv_connector": "MooncakeLedgerConnector", "kv_role": "kv_both", "kv_connector_extra_config": AUTO}
    extra = config_for_check(config, {}, tmp_path, private=False)["kv_connector_extra_config"]
    assert 0 < extra["global_segment_size"] <= 4 * GIB
