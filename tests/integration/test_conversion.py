"""Plain objects of a running store become encrypted ones: by `kvledger secret adopt`, and once by itself after 0.9.0."""

import json
import os
import random
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import psutil
import pytest

from harness.store_secret import store_secret
from kvledger.keys import HIDDEN, KeySpace, Note, log_seed_key
from kvledger.local_store import first_conversion
from kvledger.local_store.attachment import ensure_local_store, running_local_store, show_local_store
from kvledger.local_store.own_secret import FILE_NAME
from kvledger.local_store.store_secret import with_store_secrets
from kvledger.mooncake import conversion
from kvledger.mooncake.codes import Code
from kvledger.mooncake.encrypted import EncryptedClient
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.ssd_files import buckets_in
from kvledger.settings.loading import load_settings
from kvledger.worker.memory.checksum import make_checksum
from tests.support.commands import kvledger
from tests.support.earlier import run_in_last_release
from tests.support.fleets import ALL_HIT, BLOCKS, HIT, NO_HIT, PROMPTS, read_object, serve_all, write_object
from tests.support.live import live_engine, on_embedded
from tests.support.processes import wait_until
from tests.support.releases import until
from tests.support.stores import client_of, put_bytes

NO_ADDRESS = SimpleNamespace(master_address="")
KEYS = KeySpace(namespace="ns")


def adopt(store, *options, **variables):
    """As on an own master."""
    usual = {"MOONCAKE_MASTER": store.master_address, "KVLEDGER_STORE_SECRET": store_secret()}
    http = f"127.0.0.1:{store.metrics_port}"
    return kvledger("secret", "adopt", "--master-http", http, *options, **usual | variables)


def plain_in(store):
    return conversion.plain_keys(list_keys(store.metrics_port))


def hidden_in(store):
    return [key for key in list_keys(store.metrics_port) if key.startswith(f"kvl{HIDDEN}@")]


def put_objects(store, count, size, first=0):
    client = client_of(store.master_address)
    for number in range(first, first + count):
        key = KEYS.object_key(shard=0, name=number.to_bytes(32))
        row = np.frombuffer(random.Random(number).randbytes(size), np.uint8).copy()
        make_checksum(KEYS, 0, "on").sign(row, key)
        assert put_bytes(client, [key], row.tobytes()) == [0]
    client.close(5)


@pytest.fixture
def empty_store(tmp_path):
    with running_local_store(tmp_path / "empty", 64 << 20) as running:
        yield running


@pytest.mark.parametrize(
    ("writer", "reader"),
    [
        pytest.param({"ranks": 2, "heads": 4}, {"ranks": 1}, id="other size"),
        *(
            pytest.param(writer, reader, id=name, marks=pytest.mark.long)
            for name, writer, reader in [
                ("unchecked", {"integrity": "off"}, {}),
                ("compressed", {"compression": "zstd"}, {}),
                ("heads by layer", {"protocol": "rdma", "heads": 4}, {}),
                ("direct", {"transfer_mode": "direct", "heads": 4}, {"transfer_mode": "auto", "protocol": "rdma"}),
                ("replicas", {"ranks": 2, "heads": 1}, {}),
                ("unshared", {"ranks": 2, "heads": 4, "share_tp": "off"}, {}),
                ("stages", {"ranks": 2, "stages": 2}, {}),
                ("tenant", {"tenant_id": "a"}, {}),
            ]
        ),
    ],
)
def test_an_engine_with_a_secret_hits_plain_objects_only_after_the_command(store, engines, writer, reader):
    assert serve_all(engines(num_blocks=257, store_secret="off", **writer)) == NO_HIT
    engine = engines(num_blocks=257, **writer | reader)
    assert serve_all(engine, PROMPTS[:1]) == [0]
    result = adopt(store)
    assert (result.exit_code, plain_in(store)) == (0, []), result.output
    assert serve_all(engine) == ALL_HIT


def test_a_damaged_plain_object_is_not_made_authentic(store, engines):
    plain = engines(store_secret="off")
    serve_all(plain, PROMPTS[:1])
    flipped, swapped, other, _ = plain.stored_keys()
    data = read_object(plain, flipped)
    write_object(plain, flipped, bytes([data[0] ^ 1]) + data[1:])
    write_object(plain, swapped, read_object(plain, other))
    result = adopt(store)
    assert "encrypted 2 objects\n2 objects stay unencrypted" in result.output
    assert plain_in(store) == [flipped, swapped]
    engine = engines()
    assert serve_all(engine, PROMPTS[:1]) < [HIT]
    plain.forget_objects()


@pytest.mark.parametrize("has_ssd_tier", [False, True])
def test_the_command_says_that_storage_nodes_keep_their_plain_files(store, monkeypatch, has_ssd_tier):
    monkeypatch.setattr(
        "kvledger.cli.leftovers.capacities", lambda _: {"memory": 1} | ({"disk": 1} if has_ssd_tier else {})
    )
    assert ("keep the plain files" in adopt(store).output) == has_ssd_tier


def test_notes_are_converted_and_other_keys_are_not(empty_store):
    client = client_of(empty_store.master_address)
    (note,) = KEYS.note_keys(Note.FORK, [bytes(32)], "")
    others = ["another program's", f"kvl4@00@r0@g0@{'0' * 64}", f"kvl2@other@r0@g{Note.FORK}@{'0' * 64}"]
    assert [client.put_empty(key) for key in (note, log_seed_key("a"), *others)] == [0] * 5
    client.close(5)
    assert adopt(empty_store, "--namespace", "ns", "--namespace", "records").exit_code == 0
    (name,) = hidden_in(empty_store)
    assert name.startswith(f"kvl{HIDDEN}@ns@r0@g{Note.FORK}@")
    assert set(list_keys(empty_store.metrics_port)) == {name, *others}


@pytest.mark.long
def test_a_nearly_full_store_loses_nothing(empty_store):
    put_objects(empty_store, 48, (1 << 20) + 16)
    assert "encrypted 48 objects" in adopt(empty_store).output
    assert len(hidden_in(empty_store)) == 48


@pytest.mark.long
def test_a_failed_put_costs_one_batch_and_the_next_run_converts_the_rest(empty_store, monkeypatch):
    put_objects(empty_store, 10, 4096)
    with monkeypatch.context() as patch:
        patch.setattr(conversion, "BATCH_BYTES", 2 * 4096)
        patch.setattr(EncryptedClient, "put", lambda _, keys, *_more: [int(Code.RPC_FAIL)] * len(keys))
        failed = adopt(empty_store)
    assert (failed.exit_code, "2 objects are lost" in failed.output) == (1, True)
    assert "encrypted 8 objects" in adopt(empty_store).output


@pytest.mark.long
def test_the_command_needs_a_secret_and_the_store_that_it_was_started_for(empty_store):
    put_objects(empty_store, 1, 4096)
    for choice in ("auto", "off"):
        assert "name the engines' secret file" in adopt(empty_store, KVLEDGER_STORE_SECRET=choice).output
    assert "has ended" in adopt(empty_store, "--only-at", "127.0.0.1:1").output
    assert len(plain_in(empty_store)) == 1


# -- by itself -------------------------------------------------------------


ENGINE_OF_0_9 = """
import ast, sys, types
from tests.support.fleets import NO_HIT, serve_all
from tests.support.live import live_engine, on_embedded

no_address = types.SimpleNamespace(master_address="")
for settings in ast.literal_eval(sys.argv[2]):
    with live_engine(no_address, around=on_embedded(sys.argv[1]), num_blocks=257, **settings) as engine:
        assert serve_all(engine) == NO_HIT
"""


@pytest.fixture
def directory(tmp_path, monkeypatch):
    """Of a local store that ends with the test."""
    monkeypatch.setenv("KVLEDGER_EMBEDDED_DIR", str(tmp_path / "store"))
    yield tmp_path / "store"
    kvledger("store", "stop")


@pytest.fixture
def fill_as_0_9(directory, tmp_path_factory):
    def fill(*settings):
        run_in_last_release(tmp_path_factory.mktemp("old"), ENGINE_OF_0_9, directory, repr(settings or [{}]))
        return show_local_store(load_settings({}, os.environ))

    return fill


def hits(directory, **settings):
    with live_engine(NO_ADDRESS, around=on_embedded(directory), num_blocks=257, **settings) as engine:
        return serve_all(engine)


def start():
    """What an engine's start does about the conversion. Returns the secrets."""
    settings = load_settings({"global_segment_size": "32MiB"}, os.environ)
    store = ensure_local_store(settings)
    try:
        storage = with_store_secrets(store.storage(settings))
        first_conversion.convert_once(store, storage)
        return storage.store_secrets
    finally:
        store.release()


def converters():
    return [one for one in psutil.Process().children() if "adopt" in one.cmdline()]


def test_a_store_of_this_release_is_never_converted(directory):
    start()
    store = show_local_store(load_settings({}, os.environ))
    put_objects(store, 1, 4096)
    start()
    assert (len(plain_in(store)), hidden_in(store)) == (1, [])


@pytest.mark.long
@until(36)
def test_a_store_of_0_9_is_converted_once_and_never_again(directory, fill_as_0_9, caplog):
    caplog.set_level("INFO", "kvledger")
    store = fill_as_0_9({}, {"tenant_id": "a"})

    def plain_after_start(_):
        start()
        return plain_in(store)

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(plain_after_start, range(3))) == [[]] * 3
    assert caplog.text.count("encrypts the objects of kvledger 0.9.0") == 1
    assert len(hidden_in(store)) == 2 * BLOCKS * len(PROMPTS)
    assert [hits(directory, tenant_id=one) for one in ("default", "a", "b")] == [ALL_HIT, ALL_HIT, NO_HIT]
    assert json.loads(kvledger("store", "show", "--json").stdout)["folders"] == []

    client = client_of(store.master_address)
    client.remove_by_prefix("kvl", force=True)
    client.close(5)
    put_objects(store, 1, 4096)
    start()
    shutil.rmtree(directory)  # as in a new container
    start()
    assert (len(plain_in(store)), hidden_in(store)) == (1, [])
    assert "other engines of this store have the secret" in caplog.text


@pytest.mark.long
@until(36)
def test_a_start_does_not_wait_long_and_a_killed_conversion_is_left_to_the_operator(
    directory, fill_as_0_9, monkeypatch, caplog
):
    store = fill_as_0_9()
    monkeypatch.setattr(first_conversion, "WAIT_S", 0.01)
    start()
    (converter,) = converters()
    converter.send_signal(signal.SIGKILL)
    wait_until(lambda: "run `kvledger secret adopt`" in caplog.text)
    start()
    assert (converters(), hidden_in(store)) == ([], [])
    assert kvledger("secret", "adopt").exit_code == 0
    assert hits(directory) == ALL_HIT


@pytest.mark.long
@until(36)
@pytest.mark.parametrize("still_runs", [True, False])
def test_the_ssd_tier_of_0_9_is_converted_once_and_hits_after_a_restart(
    directory, fill_as_0_9, tmp_path, monkeypatch, still_runs
):
    (tmp_path / "ssd").mkdir()
    monkeypatch.setenv("MOONCAKE_OFFLOAD_FILE_STORAGE_PATH", str(tmp_path / "ssd"))
    monkeypatch.setenv("MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES", str(16 << 20))
    monkeypatch.setenv("KVLEDGER_ENABLE_OFFLOAD", "true")

    def on_disk(start):
        buckets = [one for one in buckets_in(tmp_path / "ssd" / "kvledger-0") if one.meta_path.exists()]
        return sum(stored.key.startswith(start) for bucket in buckets for stored in bucket.objects())

    def restart():
        assert kvledger("store", "stop").exit_code == 0
        (directory / FILE_NAME).unlink(missing_ok=True)

    fill_as_0_9()
    wait_until(lambda: on_disk("kvl2") >= BLOCKS * len(PROMPTS))
    if not still_runs:
        restart()
    assert hits(directory) == ALL_HIT
    store = show_local_store(load_settings({}, os.environ))
    assert plain_in(store) == []
    put_objects(store, 1, 4096)
    restart()
    assert hits(directory) == ALL_HIT
    assert len(plain_in(show_local_store(load_settings({}, os.environ)))) == 1
