"""An upgrade of the store keeps the hits, and a bad old store costs only its own hits. `store` is the new store."""

import contextlib
import re
import types
from typing import Any

import pytest

from harness.cluster import Cluster, running_cluster, running_master
from harness.faults import Fault, Gate
from harness.store_secret import store_secret
from kvledger.cli import doctor, stored
from kvledger.mooncake.host.installed import import_store
from kvledger.mooncake.master_http import list_keys
from kvledger.settings.loading import load_settings
from kvledger.tiers.disk.tier import DiskTier
from kvledger_conformance.engine.compat import STATE
from tests.integration.test_mooncake_releases import NEWEST, python_with
from tests.support import clients
from tests.support.commands import kvledger
from tests.support.fleets import faults_of, write_object
from tests.support.formats import writing_format_1
from tests.support.live import PROMPT, live_engine

pytestmark = pytest.mark.starts_first

HIT = 16
OTHERS = [list(range(start, start + 20)) for start in range(200, 320, 20)]
HYBRID: dict[str, Any] = {"windows": (None, STATE)}
CONSUMER: dict[str, Any] = {"role": "kv_consumer"}
PATIENT = {"lookup_timeout_s": 20.0}
"""The old master gets a quarter, and on a busy host that process needs more than 0.5 s."""


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("old"), 32 << 20) as cluster, clients.shared(cluster):
        yield cluster


@pytest.fixture
def prefix(request) -> str:
    return re.sub(r"\W", "_", request.node.name)


@pytest.fixture
def start(store, prefix):
    """Starts an engine on one store; with `old`, on that store and the new store."""
    with contextlib.ExitStack() as stack:

        def make(on: Any = store, old: Any = None, **settings: Any):
            if old is not None:
                settings = PATIENT | settings | {"master_server_address": both(old, on)}
            return stack.enter_context(live_engine(on, cache_prefix=prefix, **settings))

        yield make


def both(old, new) -> str:
    return f"{old.master_address} to {new.master_address}"


def loaded(engine, prompt=PROMPT) -> int:
    """Tokens that the engine loads for a prompt that vLLM's own cache lacks; 0 if the load fails."""
    assert engine.scheduler.reset_prefix_cache()
    before = engine.connector.snapshot()["load_jobs"]["done"]
    tokens: int = engine.serve(str(len(engine.requests)), prompt)
    engine.await_files()
    engine.assert_outputs()
    return tokens * int(engine.connector.snapshot()["load_jobs"]["done"] - before)


def old_stores(engine):
    return engine.connector.scheduler_side.tiers[0], engine.ranks[0].connector.rank_side.parts.watched_tiers[0]


def uses_old_store(engine) -> bool:
    return not any(one.health.is_away for one in old_stores(engine))


def clear(writer, old, new, *options):
    namespace = f"{writer.cache_prefix}@{writer.connector.snapshot()['namespace']}"
    return kvledger("clear", namespace, "--yes", *options, MOONCAKE_MASTER=both(old, new))


@pytest.mark.parametrize(
    ("before", "changes"),
    [
        pytest.param({"ranks": 2}, {}, id="staged"),
        pytest.param({"ranks": 2, "transfer_mode": "direct", "store_secret": "off"}, {}, id="direct"),
        pytest.param({"ranks": 2, "heads": 4}, {"ranks": 1}, id="other size", marks=pytest.mark.deep),
        pytest.param({"windows": (None, 6)}, {}, id="window", marks=pytest.mark.deep),
        pytest.param({"format": 1}, {"read_format_1": True}, id="format 1", marks=pytest.mark.deep),
    ],
)
def test_a_hit_in_the_old_store_reaches_the_new_store(start, old, before, changes):
    before = before.copy()
    with writing_format_1() if before.pop("format", 0) else contextlib.nullcontext():
        start(old, enable_lookup=False, **before).serve("a", PROMPT[: HIT + 1])
    in_old = list_keys(old.metrics_port)
    engine = start(old=old, **before | changes)
    assert loaded(engine) == HIT
    engine.assert_right()
    assert list_keys(old.metrics_port) == in_old
    gets = engine.clients["rank0 old"].calls("get")
    assert (loaded(engine), engine.clients["rank0 old"].calls("get")) == (HIT, gets)
    assert not faults_of(engine)


@pytest.mark.parametrize(("mode", "unit", "hit"), [("staged", 0, 16), ("direct", 1, 18)])
def test_a_recurrent_state_reaches_the_new_store(start, old, mode, unit, hit):
    facts = HYBRID | {"transfer_mode": mode, "unit": unit, "store_secret": store_secret({"transfer_mode": mode})}
    writer = start(old, enable_lookup=False, **facts)
    writer.serve("a", PROMPT[:19])
    assert loaded(start(old=old, **facts), PROMPT[:19] + OTHERS[0]) == hit
    assert loaded(start(**facts), PROMPT[:19] + OTHERS[1]) == hit


@pytest.mark.parametrize(
    ("facts", "changes"),
    [
        pytest.param({}, CONSUMER, id="consumer"),
        pytest.param(HYBRID, {"compression": "zstd"}, id="other format"),
    ],
)
def test_a_hit_that_no_save_stores_reaches_the_new_store(start, old, facts, changes):
    start(old, enable_lookup=False, **facts).serve("a", PROMPT[: HIT + 1])
    assert loaded(start(old=old, **facts | changes)) == HIT
    assert loaded(start(**facts | changes)) == HIT


def test_a_request_does_not_wait_for_the_copy_of_its_state(start, old):
    start(old, enable_lookup=False, **HYBRID).serve("a", PROMPT[: HIT + 1])
    engine = start(old=old, **HYBRID)
    gate = Gate()
    engine.clients["rank0"].add(Fault(operation="put", gate=gate))
    engine.run(engine.add("a", PROMPT[: HIT + 1]).is_finished)
    assert (engine.computed["a"] < HIT, engine.stored_keys()) == (True, [])
    gate.open()
    engine.assert_right()


def test_a_prompt_may_change_between_memory_old_store_and_folder(start, old, tmp_path):
    places = ["folder", "old", "memory", "old", "folder", "old", "folder", "memory", "folder", "old"]
    prompt = list(range(100, 101 + 4 * len(places)))
    earlier = start(old, enable_lookup=False, ranks=2)
    later = start(enable_lookup=False, ranks=2, disk_dir=str(tmp_path))
    for writer in (earlier, later):
        writer.serve("a", prompt, 1)
        writer.await_files()
    keys = later.stored_keys()
    place_of = dict(zip(later.requests["a"].block_hashes, places, strict=True))
    lacks = {place: [key for key in keys if place_of[later.hash_in(key)] != place] for place in places}
    earlier.clients["rank0"].remove(lacks["old"])
    later.clients["rank0"].remove(lacks["memory"])
    for key in lacks["folder"]:
        DiskTier(tmp_path).remove(later.key_of(key))

    engine = start(old=old, ranks=2, disk_dir=str(tmp_path))
    assert loaded(engine, prompt) == len(prompt) - 1
    engine.assert_right()
    assert not faults_of(engine)
    assert set(keys) <= set(engine.stored_keys())
    assert set(earlier.stored_keys()) == set(keys) - set(lacks["old"])


def test_the_old_store_hits_while_the_new_master_is_dead(start, old, prefix, tmp_path):
    start(old, enable_lookup=False).serve("a", PROMPT)
    new: Any
    with (
        running_cluster(tmp_path, 32 << 20) as new,
        live_engine(new, cache_prefix=prefix, master_server_address=both(old, new), lookup_timeout_s=4.0) as engine,
    ):
        new.kill_master()
        assert [loaded(engine, prompt) for prompt in (PROMPT, OTHERS[0], PROMPT)] == [HIT, 0, HIT]
        engine.assert_idle()


@pytest.mark.parametrize(
    ("facts", "surplus"), [({}, 0), (HYBRID, 0), ({}, 8)], ids=["attention", "recurrent", "too long"]
)
def test_a_wrong_object_of_the_old_store_is_removed_and_does_not_move(start, old, facts, surplus):
    writer = start(old, enable_lookup=False, **facts)
    writer.serve("a", PROMPT[: HIT + 1])
    key = writer.stored_keys()[0]
    write_object(writer, key, bytes(stored.sizes("127.0.0.1", old.metrics_port, [key])[key] + surplus))
    engine = start(old=old, **facts)
    assert loaded(engine) == 0
    assert key not in writer.stored_keys()
    engine.assert_right()
    assert loaded(engine) == HIT


@pytest.mark.parametrize(
    "trouble",
    [
        "frozen master",
        "frozen owner",
        *(pytest.param(t, marks=pytest.mark.deep) for t in ("dead master", "dead owner")),
    ],
)
def test_a_bad_old_store_costs_only_its_own_hits(start, prefix, tmp_path, trouble):
    old: Any
    with running_cluster(tmp_path, 32 << 20) as old, contextlib.ExitStack() as during:
        with live_engine(old, cache_prefix=prefix, enable_lookup=False) as writer:
            for number, prompt in enumerate([PROMPT, *OTHERS]):
                writer.serve(str(number), prompt)
        # One failure of the new store would open a breaker for the rest of the test.
        engine = start(old=old, breaker_failures=1, breaker_open_s=60.0, lookup_timeout_s=4.0)
        assert loaded(engine) == HIT
        name, operation = ("lookup old", "exists") if "master" in trouble else ("rank0 old", "get")
        calls = engine.clients[name].calls(operation)
        if trouble.startswith("frozen"):
            during.enter_context(old.frozen(master="master" in trouble))
        else:
            (old.kill_master if "master" in trouble else old.kill_owner)()
        assert [loaded(engine, prompt) for prompt in OTHERS[1:]] == [0] * 5
        assert [loaded(engine, prompt) for prompt in [PROMPT, *OTHERS[1:]]] == [HIT] * 6
        engine.run(lambda: not uses_old_store(engine))
        assert engine.clients[name].calls(operation) == calls + 1, "only one call waits"
        during.close()
        if trouble == "frozen master":
            lookups, _ = old_stores(engine)
            engine.run(lambda: lookups.check() or uses_old_store(engine))
            assert loaded(engine, OTHERS[0]) == HIT


def test_an_engine_starts_without_the_old_store_and_joins_it_later(start, old):
    start(old, enable_lookup=False).serve("a", PROMPT)
    with old.frozen(master=True):
        engine = start(old=old, breaker_open_s=0.1, lookup_timeout_s=2.0)
        assert [loaded(engine, OTHERS[0]) for _ in range(2)] == [0, HIT]
    engine.run(lambda: uses_old_store(engine))
    assert loaded(engine) == HIT


@pytest.mark.deep
def test_hits_move_between_stores_whose_memory_is_in_the_ranks(prefix, bare_master, tmp_path):
    old: Any = types.SimpleNamespace(master_address=bare_master)
    gives = {"mode": "embedded", "global_segment_size": "16MiB", "cache_prefix": prefix} | PATIENT
    with contextlib.ExitStack() as stack:
        new: Any = stack.enter_context(running_master(tmp_path))
        engine = stack.enter_context(live_engine(new, master_server_address=both(old, new), **gives))
        with live_engine(old, **gives) as earlier:
            earlier.serve("a", PROMPT)
            earlier.serve("b", OTHERS[0])
            assert loaded(engine) == HIT
        assert (loaded(engine), loaded(engine, OTHERS[0])) == (HIT, 0)


ON_THE_NEWEST = """
import pathlib, sys
from harness.cluster import running_cluster
from harness.store_secret import store_secret
from tests.support.live import PROMPT, live_engine

old, prefix, folder = sys.argv[1:]
with running_cluster(pathlib.Path(folder), 32 << 20) as new:
    for mode in ("staged", "direct"):
        for masters in (f"{old} to {new.master_address}", new.master_address):
            settings = {"master_server_address": masters, "transfer_mode": mode, "lookup_timeout_s": 20.0}
            settings["store_secret"] = store_secret({"transfer_mode": mode})
            with live_engine(new, cache_prefix=prefix + mode, ranks=2, **settings) as engine:
                tokens = engine.serve("a", PROMPT)
                engine.assert_right()
                print("hit:", tokens, engine.connector.snapshot()["load_jobs"]["done"], engine.clients["lookup"].can_probe())
"""


@pytest.mark.deep
@pytest.mark.skipif(hasattr(import_store().MooncakeDistributedStore, "batch_probe_key"), reason="needs Mooncake 0.3.13")
def test_hits_survive_an_upgrade_to_the_newest_mooncake(old, prefix, tmp_path):
    for mode in ("staged", "direct"):
        with live_engine(old, cache_prefix=prefix + mode, ranks=2, transfer_mode=mode, enable_lookup=False) as writer:
            writer.serve("a", PROMPT)
    ended = python_with(NEWEST, "-c", ON_THE_NEWEST, old.master_address, prefix, str(tmp_path))
    assert re.findall("hit: (.*)", ended.stdout) == [f"{HIT} 1 True"] * 4, ended.stderr


def test_the_doctor_tests_the_old_store(old, store, tmp_path):
    for there, well in ((old, True), (Cluster(tmp_path, 0), False)):
        (finding,) = doctor.old_store(load_settings({}, {"MOONCAKE_MASTER": both(there, store)}))
        assert (finding.well, there.master_address in finding.text) == (well, True)


def test_clear_empties_both_stores(start, old, store):
    writers = [start(on, enable_lookup=False) for on in (old, store)]
    for writer in writers:
        writer.serve("a", PROMPT)
    for more, code, left in (([], 2, 5), (["--old-master-http", f"127.0.0.1:{old.metrics_port}"], 0, 0)):
        result = clear(writers[0], old, store, "--master-http", f"127.0.0.1:{store.metrics_port}", *more)
        assert (result.exit_code, [len(writer.stored_keys()) for writer in writers]) == (code, [left, left]), (
            result.output
        )


def test_a_request_between_the_two_halves_of_a_clear_brings_nothing_back(start, old, store, monkeypatch):
    writer = start(old, enable_lookup=False)
    writer.serve("a", PROMPT)
    engine = start(old=old, **CONSUMER)
    clear_one_store = stored.remove_until

    def clear_and_serve(*arguments, **options):
        removed = clear_one_store(*arguments, **options)
        loaded(engine)
        return removed

    monkeypatch.setattr(stored, "remove_until", clear_and_serve)
    result = clear(writer, old, store, "--force")
    assert (result.exit_code, len(engine.requests)) == (0, 2), result.output
    assert writer.stored_keys() + engine.stored_keys() == []


def test_a_clear_fails_without_the_old_master(start, store, tmp_path):
    writer = start(enable_lookup=False)
    writer.serve("a", PROMPT)
    absent = Cluster(tmp_path, 0)
    options = ["--master-http", f"127.0.0.1:{store.metrics_port}"]
    options += ["--old-master-http", f"127.0.0.1:{absent.metrics_port}"]
    assert clear(writer, absent, store, *options).exit_code == 1
