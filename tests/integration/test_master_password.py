"""No message shows the password in a master's address. Mooncake's wheels have no Redis, so a stand-in joins such a store."""

import logging
import socket
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvledger.cache.groups import Group, GroupPlan
from kvledger.cli import doctor, forgetting
from kvledger.cli.selections import Customer
from kvledger.cli.verify.stopping import NotChecked
from kvledger.cli.verify.store import Store
from kvledger.errors import KvledgerError
from kvledger.local_store import store as local_store
from kvledger.mooncake import native, native_setup
from kvledger.mooncake.host import addresses
from kvledger.observe.store_size import say_store_size
from kvledger.settings.place import HostId, Joined, check_one_store
from kvledger.settings.storage import Storage
from kvledger.settings.transfer_config import read_config
from tests.support.commands import kvledger
from tests.support.storage import storage_of

PASSWORD = "s3cret/s3cret@s3cret"
Place = Callable[[Storage, pytest.MonkeyPatch], object]


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """host:port of a socket that accepts nobody."""
    monkeypatch.setattr(native_setup, "own_address", lambda *_, **__: "127.0.0.1")  # a locator needs a default route
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{unused.getsockname()[1]}"


def joined(storage: Storage, patch: pytest.MonkeyPatch, health: int = 0) -> native.MooncakeClient:
    answers = {"setup": 0, "health_check": health, "get_hostname": "here:1", "close": 0}
    handle = Mock(list(answers), **{f"{name}.return_value": answer for name, answer in answers.items()})
    module = SimpleNamespace(
        MooncakeDistributedStore=type("Store", (), {"__new__": lambda _: handle}), ReplicateConfig=SimpleNamespace
    )
    patch.setattr(native, "prepare", lambda *_, **__: (module, "here"))
    return native.MooncakeClient.connect(storage.client(), segment_bytes=1 << 20, buffer_bytes=0, name="test")


def closed_without_master(storage: Storage, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(native, "_reaches_master", lambda *_: False)
    joined(storage, patch).close(1.0)


def start_line(storage: Storage, _: pytest.MonkeyPatch) -> str:
    group = Group(index=0, block_size=16, layer_names=("a",))
    plan = GroupPlan(
        groups=(group,), hash_block_size=16, num_blocks=8, num_ranks=1, max_blocks_per_request=8, shard_bytes=1024
    )
    return say_store_size(storage, plan, None).text


def doctors_finding(storage: Storage, patch: pytest.MonkeyPatch) -> object:
    patch.setattr(doctor, "_tested", lambda *_, **__: True)
    return list(doctor.round_trip(storage.settings))


def forgets_gap(storage: Storage, _: pytest.MonkeyPatch) -> object:
    outcome, client = forgetting._Outcome(), Mock(**{"remove_matching.return_value": 0})
    forgetting._remove_from_memory(client, storage, None, Customer("salt", ()), outcome)
    return outcome


def storage_node(storage: Storage, patch: pytest.MonkeyPatch) -> str:
    patch.setattr(local_store, "Owners", Mock())
    return local_store.Store(storage.settings).address


def no_route(storage: Storage, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(addresses, "_source", lambda *_: None)
    addresses.own_address(storage.client(), gives_memory=True)


def wrong_hostname(storage: Storage, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(addresses, "_source", lambda *_: "10.0.0.1")
    named = storage_of({"master_server_address": storage.master, "local_hostname": "127.0.0.1"})
    addresses.own_address(named.client(), gives_memory=True)


def ranks(master: str | None, *, is_local: bool = False) -> Joined:
    return Joined(master, is_local, HostId.here())


PLACES: dict[str, Place] = {
    "a refused address": lambda storage, _: storage_of({"master_server_address": f"{storage.master} to new:1"}),
    "a refused setting": lambda storage, _: str(storage.settings.refusal("master_server_address", "remove it")),
    "the list of settings": lambda storage, _: storage.settings._shown("master_server_address"),
    "broken JSON": lambda storage, _: read_config(f'{{"master_server_address": "{storage.master}"'),
    "a failed set-up": lambda storage, _: kvledger("doctor", "--storage-node", MOONCAKE_MASTER=storage.master).output,
    "no leader": lambda storage, patch: joined(storage, patch, health=2),
    "no route": no_route,
    "a wrong local_hostname": wrong_hostname,
    "a join and a close": closed_without_master,
    "the start line": start_line,
    "a rank with another name": lambda storage, _: check_one_store(
        ranks(storage.master), [ranks(f"{storage.master}/0")]
    ),
    "a rank with a local store": lambda storage, _: check_one_store(
        ranks(storage.master), [ranks(None, is_local=True)]
    ),
    "a storage node": storage_node,
    "doctor": doctors_finding,
    "forget": forgets_gap,
    "verify": lambda storage, _: Store(storage, guarded=True).describe(),
    "verify without room": lambda storage, _: Store(storage, guarded=True).check_room(1),
}


@pytest.mark.parametrize("place", PLACES.values(), ids=PLACES)
def test_a_message_names_the_master_without_its_password(place, host, monkeypatch, caplog, capfd):
    caplog.set_level(logging.DEBUG, "kvledger")
    try:
        said = place(storage_of({"master_server_address": f"redis://:{PASSWORD}@{host}"}), monkeypatch)
    except (KvledgerError, NotChecked) as error:
        said = error
    shown = f"{said} {caplog.text} {capfd.readouterr()}"
    assert "s3cret" not in shown
    assert f"redis://…@{host}" in shown
