"""The option `disk: false`, on a real store with a real disk tier."""

import pytest

from harness.faults import Fault
from kvledger.labels import label_in
from kvledger.mooncake.codes import Code
from kvledger.observe.store_watch import StoreWatch
from kvledger.tiers.disk.tier import DiskTier
from kvledger.watched_tier import WatchedTier
from kvledger.worker.transfer.keeper.errands import Keeper
from kvledger.worker.transfer.keeper.writes import SlotWrites
from kvledger.worker.transfer.save import staged
from kvledger_conformance.engine.compat import STATE
from tests.support.limits import HANG_S
from tests.support.live import PROMPT
from tests.support.secret_files import FIRST, write_secrets

pytestmark = pytest.mark.mooncake_interface

IN_MEMORY = {"disk": False}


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


@pytest.mark.parametrize("is_known_at_start", [True, False])
def test_a_store_with_an_ssd_tier_gets_nothing(engines, monkeypatch, is_known_at_start):
    if is_known_at_start:
        monkeypatch.setattr("kvledger.sides.capacities", lambda _: {"memory": 1 << 30, "disk": 1 << 30})
    engine = engines()
    if not is_known_at_start:
        watch = StoreWatch("store", lambda: None)
        watch.uses_disks = True
        engine.connector.scheduler_side.observer.store = watch
    engine.serve_with("r", PROMPT, options=IN_MEMORY | {"keep": "10m"})
    assert (engine.stored_keys(), engine.connector.snapshot()["faults"]) == ([], {"store not memory-only": 1})
    engine.serve("usual", [1, *PROMPT])
    assert len(engine.stored_keys()) == 5
