"""Whole engines begin without their real store. No rank may use that store before the store has passed the rank's test."""

import itertools
import socket
from unittest import mock

import pytest

from harness.faults import Fault, FaultyStore, Gate
from kvledger.errors import StoreError
from kvledger.mooncake import join, native, reconnecting
from kvledger.mooncake.codes import Code
from kvledger.mooncake.selftest import MARK, OBJECT_BYTES
from kvledger.runtime.background import call_in_thread
from tests.support import live
from tests.support.fleets import keys_in, random_prompt
from tests.support.limits import HANG_S
from tests.support.processes import wait_until
from tests.support.storage import storage_of

FAULTS = {
    "refused put": Fault(operation="put", code=int(Code.TENANT_NOT_REGISTERED)),
    "wrong bytes": Fault(operation="get", code=OBJECT_BYTES),
    "exception": Fault(operation="get", error=RuntimeError()),
}
RANKS = ("rank0", "rank1")


class Network:
    """Decides whether engines reach the master. The test runs each round of their `watches`. New clients get the `faults`."""

    def __init__(self, monkeypatch):
        self.is_up, self.faults, self.watches = True, [], {}
        for owner, name in ((join, "check_master"), (live, "connect")):
            monkeypatch.setattr(owner, name, self._while_up(getattr(owner, name)))
        monkeypatch.setattr(join, "master_answers", lambda *_: self.is_up)
        monkeypatch.setattr(live, "FaultyStore", self._client)
        monkeypatch.setattr(reconnecting, "JOIN_AGAIN_S", 0.0)
        monkeypatch.setattr(
            reconnecting.ReconnectingClient, "start", lambda watch: self.watches.update({watch._route.name: watch})
        )

    def _while_up(self, real):
        def call(*arguments, **options):
            if not self.is_up:
                raise StoreError("setup", None, "the master is cut off")
            return real(*arguments, **options)

        return call

    def _client(self, inner):
        return FaultyStore(inner, faults=self.faults, label=lambda *_: None, spares_self_test=False)

    def joined_after_a_round(self):
        for watch in self.watches.values():
            watch.check()
        return {name for name, watch in self.watches.items() if watch.has_joined()}


@pytest.fixture
def network(monkeypatch):
    return Network(monkeypatch)


def blocks_asked(engine, rank):
    """The keys of KV blocks in all calls of the rank."""
    return [key for _, keys in engine.clients[rank].asked for key in keys if "@g0@" in key]


@pytest.mark.parametrize(
    ("fault", "has_folder"), [("wrong bytes", False), ("refused put", True), ("exception", False)], ids=str
)
def test_each_rank_uses_the_store_only_after_its_own_test_has_passed(engines, network, folder, fault, has_folder):
    engines(ranks=2).serve("stored", live.PROMPT)
    network.is_up, network.faults = False, [FAULTS[fault]]
    disk = {"disk_dir": str(folder.root)} if has_folder else {}
    engine = engines(start_without_store=True, ranks=2, load_failures="recompute", **disk)
    assert (network.joined_after_a_round(), engine.clients) == (set(), {})

    network.is_up = True
    for _ in range(2):  # the second round has a client already, and must test again
        assert network.joined_after_a_round() == {"lookup"}
    engine.serve("found by the lookup", live.PROMPT)
    engine.await_files()
    assert [blocks_asked(engine, rank) for rank in RANKS] == [[], []]
    assert bool(keys_in(folder)) == has_folder
    assert [rank.connector.rank_side.snapshot().faults["store not joined"] for rank in engine.ranks] == [2, 2]

    engine.clients["rank0"].clear()
    assert network.joined_after_a_round() == {"lookup", "rank0"}
    engine.clients["rank1"].clear()
    assert network.joined_after_a_round() == {"lookup", *RANKS}
    earlier, seeds = set(engine.stored_keys()), itertools.count()

    def saves():
        seed = next(seeds)
        engine.serve(f"new {seed}", random_prompt(seed))
        return set(engine.stored_keys()) - earlier

    wait_until(saves, HANG_S, 0.2)  # saves pause for a while after an outage
    assert all(engine.clients[rank].registered for rank in RANKS)
    engine.assert_right()


def test_a_rank_does_not_use_the_store_while_its_test_runs(engines, network):
    gate = Gate()
    network.is_up, network.faults = False, [Fault(operation="get", gate=gate)]
    engine = engines(start_without_store=True)
    network.is_up, watch = True, network.watches["rank0"]
    joining = call_in_thread("watch", watch.check)
    wait_until(lambda: gate.reached.is_set() or joining.done())
    engine.serve("a", live.PROMPT)
    during_the_test = watch.has_joined(), blocks_asked(engine, "rank0")
    gate.open()
    joining.result(HANG_S)  # before any assertion, or the thread would outlive the engine
    assert during_the_test == (False, [])
    assert watch.has_joined()


def test_an_engine_that_finds_its_master_at_the_start_makes_the_usual_tests(engines, network, folder):
    def tests_of(engine):
        return [[call for call, keys in engine.clients[rank].asked if MARK in keys[0]] for rank in RANKS]

    usual = tests_of(engines(ranks=2))
    assert all(usual)
    assert tests_of(engines(ranks=2, start_without_store=True)) == usual
    assert tests_of(engines(ranks=2, disk_dir=str(folder.root))) == usual
    network.faults = [FAULTS["wrong bytes"]]
    with pytest.raises(StoreError, match="self-test"):
        engines(start_without_store=True)


@pytest.mark.parametrize("has", ["only a folder", "direct transfers"])
def test_an_engine_that_may_not_join_late_does_not_start_without_its_master(engines, network, folder, has):
    network.is_up = False
    direct = {"start_without_store": True, "transfer_mode": "direct"}
    settings = direct if has == "direct transfers" else {"disk_dir": str(folder.root)}
    with pytest.raises(StoreError, match="cut off"):
        engines(**settings)


@pytest.mark.parametrize("is_refused", [False, True])
def test_the_serving_process_makes_no_set_up_that_mooncake_refuses(store, network, caplog, is_refused):
    """Such a set-up holds the interpreter lock for seconds."""
    with socket.socket() as deaf, mock.patch.object(native, "set_up", wraps=native.set_up) as set_up:
        deaf.bind(("127.0.0.1", 0))
        given = {"master_server_address": store.master_address, "mode": "standalone-store", "start_without_store": True}
        if is_refused:
            given["metadata_server"] = f"http://127.0.0.1:{deaf.getsockname()[1]}/metadata"
        network.is_up = False
        client = join.join_for_engine(
            native.MooncakeClient.connect, storage_of(given).client(), segment_bytes=0, buffer_bytes=0, name="rank0"
        )
        network.is_up = True
        client.check()
        client.close(5.0)
    assert (client.has_joined(), set_up.called) == (not is_refused, not is_refused)
    assert ("metadata_server: is there a server" in caplog.text) == is_refused
