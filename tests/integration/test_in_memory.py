"""The option `disk: false`, on a real store with a real disk tier."""

from unittest import mock

import pytest

from harness.cluster import running_cluster
from harness.faults import Fault
from kvledger.labels import label_in
from kvledger.mooncake.codes import Code
from kvledger.mooncake.master_metrics import read_space
from kvledger.observe import store_watch
from kvledger.runtime.clock import real_time
from kvledger.tiers.disk.tier import DiskTier
from kvledger.watched_tier import WatchedTier
from kvledger.worker.transfer.keeper.errands import Keeper
from kvledger.worker.transfer.keeper.writes import SlotWrites
from kvledger.worker.transfer.save import staged
from kvledger_conformance.engine.compat import STATE
from tests.support.customers import await_first_reading
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, live_engine
from tests.support.processes import wait_until
from tests.support.secret_files import FIRST, write_secrets
from tests.support.stores import store_service

pytestmark = pytest.mark.mooncake_interface

IN_MEMORY = {"disk": False}


@pytest.fixture
def engines(engines, store):
    """They know their master's HTTP port, as they would if the master had its default ports."""

    def make(**settings):
        engine = engines(master_http=f"127.0.0.1:{store.metrics_port}", **settings)
        await_first_reading(engine)
        return engine

    return make


def files(folder, *engines):
    for engine in engines:
        engine.await_files()
        superseder = engine.connector.scheduler_side._upkeep.superseder
        assert superseder is None or superseder.wait_idle(HANG_S)
    return [entry.key for entry in DiskTier(folder).entries()]


@pytest.mark.parametrize("kind", ["plain", "state", "window", "ranks", "secret"])
def test_a_conversation_hits_on_another_engine_and_leaves_no_file(engines, tmp_path, kind):
    settings = {
        "state": {"windows": (None, STATE)},
        "window": {"windows": (None, 4)},
        "ranks": {"ranks": 2, "heads": 2},
        "secret": {"secret_file": write_secrets(tmp_path / "secret", FIRST)},
    }.get(kind, {})
    folder = tmp_path / "disk"
    pair = [engines(disk_dir=str(folder), **settings) for _ in range(2)]
    turns = [[*PROMPT, *range(1 + 4 * turn)] for turn in range(4)]
    hits = [pair[n % 2].serve_with(str(n), prompt, options=IN_MEMORY) for n, prompt in enumerate(turns)]
    assert (hits[:2], files(folder, *pair)) == ([0, 20], [])
    pair[0].serve("usual", [1, *PROMPT])
    assert files(folder, *pair)
    pair[1].assert_outputs()


def test_write_back_saves_into_the_memory_alone(engines, tmp_path):
    engine = engines(disk_dir=str(tmp_path), write_policy="write_back")
    for number in range(12):
        engine.serve_with(str(number), [number, *PROMPT], options=IN_MEMORY)
    assert engine.stored_keys()
    assert files(tmp_path, engine) == []


def test_the_keepers_get_no_work(engines, tmp_path, monkeypatch):
    writer, reader, calls = engines(disk_dir=str(tmp_path)), engines(disk_dir=str(tmp_path)), []
    for owner, method in ((Keeper, "used"), (Keeper, "write_later"), (SlotWrites, "borrow")):
        monkeypatch.setattr(owner, method, lambda *_, method=method, **__: calls.append(method))
    hits = [engine.serve_with("r", PROMPT, options=IN_MEMORY) for engine in (writer, reader)]
    assert (hits, calls) == ([0, 16], [])
    writer.serve("usual", [1, *PROMPT])
    assert set(calls) == {"used", "write_later", "borrow"}


def test_a_tier_refuses_the_objects_even_if_a_save_offers_them(engines, tmp_path, monkeypatch):
    engine, offered, write = engines(disk_dir=str(tmp_path)), [], WatchedTier.write
    monkeypatch.setattr(staged, "stays_in_memory", lambda _: False)
    monkeypatch.setattr(
        WatchedTier, "write", lambda tier, some, **how: offered.extend(some) or write(tier, some, **how)
    )
    engine.serve_with("r", PROMPT, options=IN_MEMORY)
    assert files(tmp_path, engine) == []
    assert [label_in(one.key).in_memory for one in offered] == [True] * 5


def test_a_save_without_a_master_fails_and_does_not_count_as_stored(engines, tmp_path):
    engine = engines(disk_dir=str(tmp_path))
    engine.clients["rank0"].add(Fault(operation="exists", code=Code.RPC_FAIL))
    engine.serve_with("r", PROMPT, options=IN_MEMORY)
    assert (files(tmp_path, engine), engine.connector.snapshot()["causes"]) == ([], ["store_unavailable"])


def is_refused(engine):
    """Whether a new request that asks to stay in memory saves nothing, and says so."""

    def refusals():
        return engine.connector.snapshot()["faults"].get("store not memory-only", 0)

    before, number = (len(engine.stored_keys()), refusals()), len(engine.requests)
    engine.serve_with(str(number), [number, *PROMPT], options=IN_MEMORY | {"keep": "10m"})
    saved, counted = len(engine.stored_keys()) - before[0], refusals() - before[1]
    assert (saved, counted) in ((0, 1), (5, 0))
    return not saved


@pytest.mark.parametrize("master_http", ["off", "auto"])
def test_a_master_that_does_not_tell_of_its_tiers_gets_nothing(store, request, master_http):
    with live_engine(store, cache_prefix=request.node.name, master_http=master_http) as engine:
        assert is_refused(engine)
        engine.serve("usual", [99, *PROMPT])
        assert len(engine.stored_keys()) == 5


def test_saves_stop_when_a_storage_node_with_an_ssd_tier_joins_or_the_master_stops_telling(tmp_path):
    with running_cluster(tmp_path, 32 << 20, "--enable_offload=true") as cluster:
        address = f"127.0.0.1:{cluster.metrics_port}"
        with live_engine(cluster, master_http=address) as engine:
            watch = await_first_reading(engine)
            assert not is_refused(engine)
            watch.close()  # from now on, the test asks the master in its place
            with mock.patch.object(store_watch, "real_time", return_value=real_time() + 2 * store_watch.MEMORY_ONLY_S):
                assert is_refused(engine)

            node = {"master_server_address": cluster.master_address, "global_segment_size": "16MiB"}
            node |= {"ssd_tier_dir": str(tmp_path / "ssd"), "embedded_dir": str(tmp_path / "node")}
            with store_service(tmp_path / "log", local_hostname="127.0.0.1", **node):
                wait_until(lambda: "disk" in read_space(address).capacity, pause_s=0.1)
                watch.poll(real_time())
                assert is_refused(engine), "before the node has written anything"
