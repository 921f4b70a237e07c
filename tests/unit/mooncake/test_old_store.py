"""The old store of an upgrade: its setting, how it is joined, and what the operator is told."""

from typing import Any

import pytest
from kvledger.mooncake.two_stores import TwoStores

from kvledger.errors import ConfigError, StoreError
from kvledger.mooncake.codes import Code
from kvledger.settings.loading import load_settings
from kvledger.settings.place import decided, settings_here
from tests.support.two_stores import KEYS, SIZE, TARGET, OneKey, old_store


def refuse(*_):
    raise StoreError("setup", None, "refused")


@pytest.mark.parametrize("new", ["b:2", "etcd://b:2;c:3"])
def test_both_addresses_reach_every_process_of_an_engine(new):
    settings = settings_here(decided({}, {"MOONCAKE_MASTER": f" a:1  to {new}"}), {})
    assert (settings.old_master_address, settings.master_server_address) == ("a:1", new)
    assert f"a:1 to {new}" in settings.given()[0]


@pytest.mark.parametrize(
    "value", ["a:1 to a:1", "a:1 to", "to b:2", "a to b:2", "a:1 to b:2 to c:3", "etcd://a:1 to b:2"]
)
def test_other_pairs_are_refused(value):
    with pytest.raises(ConfigError) as caught:
        load_settings({"master_server_address": value}, {})
    assert (caught.value.field, caught.value.value) == ("master_server_address", value)


@pytest.mark.parametrize(("first", "second"), [("h:7", "h"), ("[::1]:7", "[::1]"), ("::1", "::1"), (None, None)])
def test_the_second_client_takes_another_port(first, second):
    settings = load_settings({"master_server_address": "a:1 to b:2", "local_hostname": first}, {}).of_old_store()
    assert (settings.master_server_address, settings.local_hostname) == ("a:1", second)


def test_a_store_that_is_joined_late_knows_the_memory():
    store = OneKey("right", [])
    store.up = False
    old = old_store(store)
    old.register(1, 8)
    old.register(2, 8)
    old.unregister(1)
    store.up = True
    old.check()
    assert (old.usable, store.memory & {1, 2}) == (True, {2})


def test_a_refused_set_up_is_not_repeated():
    old = old_store(OneKey("right", []), join=refuse)
    old.check()
    assert (old.usable, old._health.faults.counts()) == (False, {"old store refused": 1})


def test_refused_memory_ends_only_the_use_of_the_old_store(monkeypatch):
    store = OneKey("right", [])
    old = old_store(store)
    monkeypatch.setattr(store, "register", refuse)
    old.register(1, 8)
    assert (old.usable, store.up) == (False, False)


def test_a_question_that_raises_is_a_miss():
    assert old_store(OneKey("right", [])).ask(refuse) is None


def test_a_master_that_dies_after_the_trial_read_is_a_miss():
    store = OneKey("right", [])
    store.get_code = Code.RPC_FAIL
    new: Any = OneKey("none", [])
    client = TwoStores(new, old_store(store))
    assert (client.get(KEYS, [[TARGET]], [[SIZE]]), client.old.usable) == ([Code.OBJECT_NOT_FOUND], False)
