"""The engines of a store agree on the key of their records, and nobody else can derive that key."""

import ctypes
import itertools
import threading

import pytest

from harness.faults import FaultyStore
from kvledger.cli import stored
from kvledger.keys import ENCRYPTED, KeySpace
from kvledger.mooncake.master_http import list_keys
from kvledger.observe.meter import Meter
from kvledger.runtime.faults import Faults
from kvledger.scheduler.request_log.key import LogKey
from kvledger.secret import Secret
from kvledger.settings.loading import load_settings
from kvledger.watched_tier import WatchedTier
from tests.support.limits import HANG_S
from tests.support.processes import wait_until


def await_checks():
    wait_until(lambda: all(thread.name != "kvledger-log-key" for thread in threading.enumerate()))


@pytest.fixture(scope="module")
def client(store):
    with stored.connected(store.storage(load_settings({}, {})).client()) as joined:
        yield joined


@pytest.fixture
def start(tmp_path, client):
    """Starts the key of an engine on a host. Each engine has another model, and each `current` finds all checks due."""
    numbers = itertools.count()

    def start(host, memory=None, folder=None, *, waits=True, **space):
        settings = load_settings({"embedded_dir": str(tmp_path / host)}, {})
        keys = KeySpace(namespace=f"model{next(numbers)}", **space)
        tiers = [WatchedTier(folder, settings, Faults("test"), Meter())] if folder else []
        for watched in tiers:
            watched.open()
        key = LogKey(settings, keys, memory, tiers, tmp_path / "records", itertools.count(step=100).__next__)
        if waits:
            await_checks()
        return key

    yield start
    await_checks()
    client.remove_by_prefix("kvl", force=True)


def checked(key):
    value = key.current()
    await_checks()
    return value


def test_engines_that_share_nothing_have_different_keys(start):
    assert checked(start("a")) != checked(start("b"))


@pytest.mark.parametrize("shared", ["memory", "folder"])
def test_a_new_host_takes_the_key_of_the_fleet_and_keeps_it_without_the_store(start, client, folder, shared, tmp_path):
    place = {"memory": client} if shared == "memory" else {"folder": folder}
    first = checked(start("a", **place))
    assert checked(start("b", **place, cache_prefix="other")) == first
    assert checked(start("b")) == first
    assert (tmp_path / "b/record-seed").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("lost", [slice(None), slice(30, 31)], ids=["all notes", "one note"])
def test_engines_converge_on_the_older_key_after_a_loss(start, client, store, lost):
    old = start("a", client)
    first = checked(old)
    client.remove(sorted(list_keys(store.info.metrics_port))[lost])
    new = start("b", client)
    second = checked(new)
    assert checked(start("c", client)) == second != first
    assert checked(old) == first
    wait_until(lambda: new.current() == first)


def test_the_seed_has_leases_and_is_in_no_listing(start, client, store):
    start("a", client)
    assert client.remove_by_prefix("kvl") == 0
    keys = list_keys(store.info.metrics_port)
    assert keys
    assert stored.by_namespace(keys) == ({}, 0)


def test_the_seed_enters_a_full_store_and_outlasts_its_evictions(start, client):
    block = ctypes.create_string_buffer(1 << 20)
    names = (f"kvl-ballast-{number}" for number in itertools.count())

    def overfill():
        for _ in range(80):
            wait_until(lambda: client.put([next(names)], [[ctypes.addressof(block)]], [[len(block)]]) == [0])

    overfill()
    first = checked(start("a", client))
    overfill()
    assert checked(start("b", client)) == first


def test_a_secret_gives_the_key_and_leaves_no_seed(start, client, store, tmp_path):
    hosts = {"a": b"1", "b": b"1", "c": b"2"}
    a, b, c = (
        checked(start(host, client, format=ENCRYPTED, secrets=(Secret(one * 32),))) for host, one in hosts.items()
    )
    assert a == b != c
    assert not list_keys(store.info.metrics_port)
    assert not list(tmp_path.rglob("record-seed"))


@pytest.mark.parametrize("fault", ["hangs", "raises", "has everything"])
def test_a_bad_store_leaves_the_key_of_the_folder(start, client, folder, fault, caplog):
    may_go_on = threading.Event()

    class Bad(FaultyStore):
        def exists(self, keys):
            if fault == "raises":
                raise KeyError(keys)
            if fault == "hangs":
                may_go_on.wait(2 * HANG_S)
            return [1] * len(keys)

    first = checked(start("a", folder=folder))
    key = start("b", Bad(client), folder, waits=False)
    try:
        wait_until(lambda: key.current() == first)
    finally:
        may_go_on.set()
    assert {checked(key) for _ in range(4)} == {first}
    assert "@records@" not in caplog.text


@pytest.mark.parametrize("host", ["file/below", "records/inside"])
def test_a_host_without_a_place_for_the_file_warns_once_and_shares(start, client, tmp_path, host, caplog):
    (tmp_path / "file").touch()
    key = start(host, client)
    assert {checked(key) for _ in range(5)} == {checked(start("b", client))}
    assert caplog.text.count("does not keep the key") == 1
    assert not (tmp_path / "records").exists()


@pytest.mark.parametrize("content", [b"", b"0" * 52, b"\xff" * 99])
def test_a_damaged_file_is_replaced(start, tmp_path, content):
    for host in "ab":
        (tmp_path / host).mkdir(mode=0o700)
        (tmp_path / host / "record-seed").write_bytes(content)
    assert checked(start("a")) == checked(start("a")) != checked(start("b"))
