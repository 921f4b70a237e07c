"""`kvledger verify` leaves a production store as it was."""

import contextlib

import pytest

from harness.cluster import running_cluster, running_master
from kvledger.cli.verify.stopping import NotChecked
from kvledger.cli.verify.store import config_for_check, opened
from kvledger.local_store.attachment import find_local_store
from kvledger.mooncake.master_http import list_keys
from kvledger.plugin import NAME
from kvledger.settings.transfer_config import settings_in
from tests.support.stores import Objects, put_bytes

MIB = 1 << 20


def variables_of(cluster):
    return {"MOONCAKE_MASTER": cluster.master_address, "KVLEDGER_MASTER_HTTP": f"127.0.0.1:{cluster.metrics_port}"}


@contextlib.contextmanager
def store_of_check(environ, folder, *, allow_eviction=False):
    """The store, and the settings that the engine would get."""
    config = config_for_check({"kv_connector": NAME}, environ, folder, private=False)
    with opened(config, environ, allow_eviction=allow_eviction) as store:
        yield store, settings_in(config, environ)


@pytest.fixture
def production(tmp_path):
    with (
        running_cluster(tmp_path, 128 * MIB) as cluster,
        contextlib.closing(Objects(cluster.master_address, MIB)) as objects,
    ):
        yield cluster, objects


def test_the_engine_gives_no_memory_and_only_its_objects_are_removed(production, tmp_path):
    cluster, objects = production
    with store_of_check(variables_of(cluster), tmp_path) as (store, settings):
        assert settings.rank_segment_bytes == 0
        theirs, ours = (f"kvl2@{prefix}namespace@r0@g0@ab" for prefix in ("", f"{settings.cache_prefix}@"))
        assert put_bytes(objects.client, [theirs, ours], bytes(64)) == [0, 0]
        objects.client.exists([ours])  # the master now keeps the object for a reader
        store.remove(settings.cache_prefix)
    assert list_keys(cluster.metrics_port) == [theirs]


def test_objects_that_might_evict_others_are_refused_unless_the_user_allows_them(production, tmp_path):
    cluster, objects = production
    with store_of_check(variables_of(cluster), tmp_path) as (store, _):
        store.check_room(64 * MIB)
        objects.put(range(64))
        with pytest.raises(NotChecked, match="--private-store"):
            store.check_room(64 * MIB)
    with pytest.raises(NotChecked, match="--allow-eviction"), store_of_check(variables_of(cluster), tmp_path):
        pass
    unknown = {"MOONCAKE_MASTER": cluster.master_address}
    with pytest.raises(NotChecked, match="KVLEDGER_MASTER_HTTP"), store_of_check(unknown, tmp_path):
        pass
    with store_of_check(variables_of(cluster), tmp_path, allow_eviction=True) as (store, _):
        store.check_room(64 * MIB)


def test_the_engine_brings_the_memory_to_a_master_without_any(tmp_path):
    with running_master(tmp_path) as cluster:
        environ = variables_of(cluster) | {"KVLEDGER_GLOBAL_SEGMENT_SIZE": "64MiB"}
        with store_of_check(environ, tmp_path) as (_, settings):
            assert settings.rank_segment_bytes == 64 * MIB


def test_a_temporary_store_is_not_the_users_local_store_and_ends_after_an_error(store, tmp_path):
    environ = {"KVLEDGER_EMBEDDED_DIR": str(store.directory), "KVLEDGER_GLOBAL_SEGMENT_SIZE": "64MiB"}
    with contextlib.suppress(NotChecked), store_of_check(environ, tmp_path) as (temporary, settings):
        raise NotChecked("the engine ended")
    assert temporary.storage.master != store.master_address
    assert find_local_store(settings) is None
    assert store.alive()
