"""A rolling upgrade: the last release and today's code run side by side. `test_stored_kv.py` has the data of earlier releases."""

import json
import os
from pathlib import Path
from typing import Any

import psutil
import pytest

from harness.store_secret import store_secret
from kvledger.local_store import attachment
from kvledger.tiers.disk.tier import DiskTier
from kvledger.tiers.disk.usage import OWN_BYTES, cost
from kvledger_conformance.engine.compat import STATE
from tests.support.commands import kvledger
from tests.support.earlier import run_in_last_release
from tests.support.fleets import ALL_HIT, NO_HIT, empty_memory, serve_all
from tests.support.live import live_engine, on_embedded
from tests.support.releases import until
from tests.support.secret_files import FIRST, write_secrets
from tests.unit.identity.engines import make_adapter

pytestmark = pytest.mark.long

PROMPT = list(range(100, 117))
ENGINES: dict[str, dict[str, Any]] = {
    "plain": {},
    "compressed": {"compression": "zstd"},
    "encrypted": {"secret_file": True},
    "encrypted and compressed": {"secret_file": True, "compression": "zstd"},
    "encrypted, two ranks": {"secret_file": True, "ranks": 2, "heads": 4},
    "window and state": {"windows": (None, 6, STATE)},
}
ENGINES_OF_THE_RELEASE = """
import ast, sys, types
from tests.support.fleets import serve_all
from tests.support.live import live_engine
store = types.SimpleNamespace(master_address=sys.argv[1])
for facts, hits in ast.literal_eval(sys.argv[2]):
    with live_engine(store, **facts) as engine:
        assert serve_all(engine) == hits, facts
"""


@until(36)
def test_two_releases_hit_each_others_objects_and_files_in_a_full_folder(store, tmp_path, tmp_path_factory):
    folder = DiskTier(tmp_path / "disk", 16 << 20)
    folder.open()
    for number in range(500):
        folder.write(f"kvl2@ballast@r0@g0@{number:04x}", memoryview(bytes(32_000)), 32_000)
    secret = write_secrets(tmp_path / "secret", FIRST)

    def facts(writer, name):
        common = {"cache_prefix": f"{writer}, {name}", "num_blocks": 257, "disk_dir": str(folder.root)}
        return common | ENGINES[name] | ({"secret_file": secret} if "secret_file" in ENGINES[name] else {})

    def ballast():
        return sum("@ballast@" in entry.key for entry in folder.entries())

    at_start = ballast()
    for name in ENGINES:
        with live_engine(store, **facts("today", name)) as engine:
            assert serve_all(engine) == NO_HIT
            engine.forget_objects()
    after_today = ballast()
    work = [
        (facts(writer, name), hits) for writer, hits in (("earlier", NO_HIT), ("today", ALL_HIT)) for name in ENGINES
    ]
    run_in_last_release(tmp_path_factory.mktemp("old"), ENGINES_OF_THE_RELEASE, store.master_address, repr(work))
    assert at_start > after_today > ballast()
    as_an_engine = {"MOONCAKE_MASTER": store.master_address, "KVLEDGER_STORE_SECRET": store_secret()}
    assert (
        kvledger("secret", "adopt", "--master-http", f"127.0.0.1:{store.metrics_port}", **as_an_engine).exit_code == 0
    )

    for name in ENGINES:
        with live_engine(store, **facts("earlier", name) | {"disk_dir": None}) as engine:
            assert serve_all(engine) == ALL_HIT, name
            engine.forget_objects()
        with live_engine(store, **facts("earlier", name)) as engine:
            assert serve_all(engine) == ALL_HIT, name
    assert OWN_BYTES + sum(cost(entry.size) for entry in folder.entries()) <= folder.usage()[1] == 16 << 20


ENGINE_ON_A_LOCAL_STORE = """
import ast, pathlib, sys, types
from tests.support.commands import kvledger
from tests.support.fleets import NO_HIT, serve_all
from tests.support.live import live_engine, on_embedded

def evict_all(engine):
    for number in range(70):
        engine.serve(f"other {len(engine.requests)}", [number, len(engine.requests), *prompt], max_tokens=1)
    engine.await_files()

folder, prompt, settings = pathlib.Path(sys.argv[1]), *map(ast.literal_eval, sys.argv[2:])
around = on_embedded(folder / "store", disk_dir=str(folder / "disk"))
with live_engine(types.SimpleNamespace(master_address=""), around=around, num_blocks=257, **settings) as engine:
    assert engine.serve_with("a", prompt, adapter=folder / "adapter") == 0
    if "write_policy" in settings:  # the reset of `serve_all` would drop what is not saved yet
        evict_all(engine)
    assert serve_all(engine) == NO_HIT
    if "write_policy" in settings:
        evict_all(engine)
assert kvledger("store", "show").exit_code == 0
"""
LOCAL_ENGINES: dict[str, dict[str, Any]] = {
    "secret": {"secret_file": True},
    "write-back": {"write_policy": "write_back"},
    "tenant": {"tenant_id": "a"},
    "all three": {"secret_file": True, "write_policy": "write_back", "tenant_id": "a"},
}


@until(36)
@pytest.mark.parametrize(
    ("daemon", "settings"),
    [
        *(pytest.param(one, {}, id=one) for one in ("earlier", "today")),
        *(pytest.param("earlier", one, id=name) for name, one in LOCAL_ENGINES.items()),
        pytest.param("today", LOCAL_ENGINES["tenant"], id="tenant on today's store"),
    ],
)
def test_a_running_local_store_serves_the_other_release(
    start_store, tmp_path, tmp_path_factory, request, daemon, settings
):
    """An earlier engine fills the store. Today's engine inherits the disk tier, and also lets the store grow."""
    request.addfinalizer(lambda: kvledger("store", "stop"))
    adapter = make_adapter(tmp_path / "adapter")
    if "secret_file" in settings:
        settings = settings | {"secret_file": write_secrets(tmp_path / "secret", FIRST)}
    if daemon == "today":
        start_store(disk_dir=str(tmp_path / "disk"))
    old = tmp_path_factory.mktemp("old")
    run_in_last_release(old, ENGINE_ON_A_LOCAL_STORE, tmp_path, repr(PROMPT), repr(settings))
    store = start_store()
    daemons_code = Path(psutil.Process(store.info.pid).environ()["PYTHONPATH"].split(os.pathsep)[0])
    assert daemons_code.is_relative_to(old) == (daemon == "earlier"), "the other release has started the daemon"

    if daemon == "today":  # such a store converts nothing by itself, and `test_conversion.py` checks that
        assert kvledger("secret", "adopt").exit_code == 0
    for inherits in (False, True):
        around = on_embedded(store.directory, global_segment_size="64MiB", inherit_disk_dir=inherits)
        with live_engine(store, around=around, num_blocks=257, **settings) as engine:
            if inherits:
                empty_memory(engine)
            assert engine.serve_with("a", PROMPT, adapter=adapter) == 16
            assert serve_all(engine) == ALL_HIT
            assert inherits or engine.clients["rank0"].calls("get") == 0, "the hits did not use shared memory"
    assert store.alive()
    assert json.loads(kvledger("store", "show", "--json").stdout)["memory_bytes"] == 64 << 20


ENGINE_DURING_AN_UPGRADE = """
import shutil, sys, types
from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.local_store.attachment import find_local_store
from kvledger.mooncake.trial import try_set_up
from kvledger.settings.loading import load_settings
from kvledger_conformance.suite.kvledger import StreamFence
from tests.support.fleets import ALL_HIT, NO_HIT, serve_all
from tests.support.live import live_engine, on_embedded
from tests.support.processes import wait_until

class Connector(MooncakeLedgerConnector):
    parts = Parts(record_fence=StreamFence)

today, directory = sys.argv[1:]
settings = load_settings({"embedded_dir": directory}, {})
around = on_embedded(directory, embedded_linger_s=0)
with live_engine(types.SimpleNamespace(master_address=""), connector=Connector, around=around, num_blocks=257) as engine:
    assert serve_all(engine) == NO_HIT
    shutil.rmtree("impl/kvledger")
    shutil.copytree(today, "impl/kvledger")
    assert serve_all(engine) == ALL_HIT
    find_local_store(settings).stop()
    wait_until(lambda: serve_all(engine) == NO_HIT)
    wait_until(lambda: serve_all(engine) == ALL_HIT)
    # An engine with a master runs the installed code in this way before it joins that master late, or again.
    try_set_up(settings.attached_to(find_local_store(settings).master_address))
"""


@until(36)
def test_a_running_engine_hits_and_joins_a_new_store_after_an_upgrade_in_place(tmp_path, tmp_path_factory):
    today = Path(attachment.__file__).parents[1]
    run_in_last_release(tmp_path_factory.mktemp("old"), ENGINE_DURING_AN_UPGRADE, today, tmp_path)
