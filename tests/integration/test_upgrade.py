"""An upgrade keeps the cache: engines hit the objects and the files that earlier releases have stored."""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import psutil
import pytest

from kvledger.keys import Heads, KeySpace
from kvledger.local_store import attachment
from kvledger.protocol import Kind, Result
from kvledger.tiers.disk.limit import OWN_BYTES, cost
from kvledger.tiers.disk.tier import DiskTier
from kvledger_conformance import __main__ as suite
from kvledger_conformance.engine.compat import STATE
from tests.support.commands import kvledger
from tests.support.earlier import run_with
from tests.support.fleets import ALL_HIT, NO_HIT, empty_memory, serve_all
from tests.support.formats import writing_format_1
from tests.support.live import live_engine, on_embedded
from tests.support.ranks import job, same_block
from tests.support.releases import until
from tests.support.secret_files import FIRST, write_secrets
from tests.unit.identity.engines import make_adapter

pytestmark = pytest.mark.long

FORMAT_1, FORMAT_2 = "b7d0c5a", "3b29f12"
RELEASE_0_6, RELEASE_0_7, RELEASE_0_8 = LATEST = "44b12d83", "1175ceb7", "2cf16f75"
PROMPT = list(range(100, 117))
ENGINES: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {  # the old engine, and what differs in the new engine
    "defaults": ({}, {}),
    "direct": ({"transfer_mode": "direct"}, {}),
    "crc32c": ({"integrity": "crc32c"}, {}),
    "window": ({"windows": (None, 6)}, {}),
    "other size": ({"ranks": 2, "heads": 4}, {"ranks": 1}),
    "other size, direct": ({"ranks": 1, "heads": 4, "transfer_mode": "direct"}, {"ranks": 2}),
    # With rdma, auto meant direct.
    "rdma": ({"heads": 4, "transfer_mode": "direct"}, {"transfer_mode": "auto", "protocol": "rdma"}),
}
LATER_ENGINES: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "later": ({"heads": 4}, {}),
    "later, direct": ({"transfer_mode": "direct"}, {}),
    "later, no checksums": ({"integrity": "off"}, {}),
    "later, window": ({"windows": (None, 6)}, {}),
    "later, other size": ({"ranks": 2, "heads": 4}, {"ranks": 1}),
    "later, read with compression": ({"heads": 4}, {"compression": "zstd"}),
}
OLD_ENGINES = """
import ast, sys, types
from tests.support.live import live_engine
store = types.SimpleNamespace(master_address=sys.argv[1])
for name, (facts, _) in ast.literal_eval(sys.argv[2]).items():
    with live_engine(store, cache_prefix=name, **facts) as engine:
        engine.add("a", ast.literal_eval(sys.argv[3]))
        engine.run_to_idle()
"""


def fill(store, commit, engines, old):
    """Let the code of that commit store the prompt."""
    run_with(commit, old, "-c", OLD_ENGINES, store.master_address, repr(engines), json.dumps(PROMPT))
    return store


@pytest.fixture(scope="module")
def old_store(store, tmp_path_factory):
    return fill(store, FORMAT_1, ENGINES, tmp_path_factory.mktemp("old"))


@pytest.fixture(scope="module")
def later_store(store, tmp_path_factory):
    return fill(store, FORMAT_2, LATER_ENGINES, tmp_path_factory.mktemp("later"))


@pytest.mark.parametrize("name", LATER_ENGINES)
def test_objects_of_the_later_commit_are_hit(later_store, name):
    with live_engine(later_store, cache_prefix=name, **LATER_ENGINES[name][0] | LATER_ENGINES[name][1]) as engine:
        assert engine.serve("b", PROMPT) == 16
        engine.assert_outputs()
        assert engine.connector.snapshot()["load_jobs"]["done"] == 1


def test_compressed_objects_are_hit_by_their_own_kind_and_disturb_no_other_engine(engines):
    writer, reader, plain = engines(compression="zstd"), engines(compression="zstd"), engines()
    assert [engine.serve("a", PROMPT) for engine in (writer, plain, reader)] == [0, 0, 16]
    assert {key[:4] for key in writer.stored_keys()} == {"kvl3"}
    assert len(writer.stored_keys()) == len(plain.stored_keys())
    assert reader.connector.snapshot()["load_jobs"]["done"] == 1
    reader.assert_outputs()
    plain.assert_right()


@until(33)  # that commit runs on no later release
@pytest.mark.parametrize("name", ENGINES)
def test_old_objects_are_hit_and_stored_again_with_a_checksum(old_store, name):
    def hit_tokens(**settings: Any) -> int:
        with live_engine(old_store, cache_prefix=name, **ENGINES[name][0] | ENGINES[name][1], **settings) as engine:
            engine.add("b", PROMPT)
            engine.assert_right()
            snapshot = engine.connector.snapshot()
            assert snapshot["load_jobs"]["done"] == snapshot["loads_accepted"]
            return int(snapshot["hit_tokens"])

    assert hit_tokens(role="kv_consumer") == 0
    assert hit_tokens(read_format_1=True) == 16
    assert hit_tokens(role="kv_consumer") == 16


def test_one_hit_may_have_blocks_of_both_formats(engines):
    with writing_format_1():
        old = engines()
    new, reader = engines(), engines(read_format_1=True)
    for engine, tokens in ((new, 9), (old, 17), (reader, 17)):
        engine.add("a", PROMPT[:tokens])
        engine.assert_right()
    assert (reader.connector.snapshot()["hit_tokens"], reader.connector.snapshot()["load_jobs"]["done"]) == (16, 1)
    assert len(reader.stored_keys()) == 4


RANK_OF_0_2 = """
import sys, types
from kvledger.keys import Heads, KeySpace
from kvledger.protocol import Kind, Result
from tests.support.ranks import Rank, job, same_block
store, keys = types.SimpleNamespace(master_address=sys.argv[1]), KeySpace(namespace="both", heads=Heads(2, 1))
rank = Rank(store, keys, seed=1)
reports = rank.run(job(1, Kind.LOAD, [8, 9], [0, 1]), job(2, Kind.STORE, [2, 3], [2, 3]))
right = [report.result for report in reports] == [Result.DONE] * 2 and same_block(rank, 9, rank, 1)
rank.side.close()
sys.exit(not right)
"""


def test_a_rank_of_0_2_and_a_rank_that_copies_in_one_pass_hit_each_others_objects(store, make_rank, tmp_path):
    rank = make_rank(KeySpace(namespace="both", heads=Heads(2, 1)), seed=1)
    assert rank.threads.save.context.objects.one_pass
    assert rank.run(job(1, Kind.STORE, [0, 1], [0, 1]))[0].result is Result.DONE
    run_with("1a1d6a3", tmp_path, "-c", RANK_OF_0_2, store.master_address)
    assert rank.run(job(2, Kind.LOAD, [8, 9], [2, 3]))[0].result is Result.DONE
    assert same_block(rank, 9, rank, 3)


OF_0_4: dict[str, dict[str, Any]] = {
    "plain": {},
    "compressed": {"compression": "zstd"},
    "sealed": {"secret_file": True},
    "sealed and compressed": {"secret_file": True, "compression": "zstd"},
    "sealed, two ranks": {"secret_file": True, "ranks": 2, "heads": 4},
    "window and state": {"windows": (None, 6, STATE)},
}
ENGINES_OF_0_4 = """
import ast, sys, types
from tests.support.fleets import serve_all
from tests.support.live import live_engine
store = types.SimpleNamespace(master_address=sys.argv[1])
for facts, hits in ast.literal_eval(sys.argv[2]):
    with live_engine(store, **facts) as engine:
        assert serve_all(engine) == hits, facts
"""


@until(36)  # 0.4.0 refuses later releases
def test_0_4_and_today_hit_each_others_objects_and_files(store, folder, tmp_path, tmp_path_factory):
    """Today's engines write first, so 0.4.0 finds today's longer file `usage` in the folder."""
    secret = write_secrets(tmp_path / "secret", FIRST)

    def facts(writer, name):
        common = {"cache_prefix": f"{writer} {name}", "num_blocks": 257, "disk_dir": str(folder.root)}
        return common | OF_0_4[name] | ({"secret_file": secret} if "secret_file" in OF_0_4[name] else {})

    for name in ("plain", "sealed"):
        with live_engine(store, **facts("today", name)) as engine:
            assert serve_all(engine) == NO_HIT
            engine.forget_objects()
    before = folder.figures()
    work = [(facts("today", name), ALL_HIT) for name in ("plain", "sealed")]
    work += [(facts("0.4", name), NO_HIT) for name in OF_0_4]
    run_with("e2db1c6", tmp_path_factory.mktemp("old"), "-c", ENGINES_OF_0_4, store.master_address, repr(work))
    after = folder.figures()
    assert after.used_bytes == OWN_BYTES + sum(cost(entry.size) for entry in folder.entries()) > before.used_bytes
    assert after.written_bytes == before.written_bytes > 0

    for name in OF_0_4:
        with live_engine(store, **facts("0.4", name) | {"disk_dir": None}) as engine:
            assert serve_all(engine) == ALL_HIT, name
            engine.forget_objects()
        with live_engine(store, **facts("0.4", name)) as engine:
            assert serve_all(engine) == ALL_HIT, name


OF_0_5: dict[str, dict[str, Any]] = {
    "plain": {},
    "window": {"windows": (None, 8)},
    "state": {"windows": (None, STATE)},
    "tail": {"windows": (None, STATE), "unit": 1},
    "tail beside a window": {"windows": (None, 8, STATE), "unit": 2},
    "tail on two ranks": {"windows": (None, STATE), "unit": 1, "ranks": 2, "heads": 4},
    "draft": {"draft": True},
    "draft and state": {"windows": (STATE, None), "draft": True},
    "draft and match unit": {"windows": (STATE, None), "draft": True, "unit": 1},
}
ENGINES_OF_0_5 = """
import ast, json, pathlib, sys, types
from kvledger_conformance.engine import compat
from tests.support.live import live_engine

def without_the_drafts_folder(shape, make=compat._base_config):  # as today's suite does
    config = make(shape)
    if shape.draft:
        config.speculative_config.draft_model_config.hf_config.model.name_or_path = "tiny-draft"
    return config

compat._base_config = without_the_drafts_folder
store, hits = types.SimpleNamespace(master_address=sys.argv[1]), {}
for name, facts in ast.literal_eval(sys.argv[2]).items():
    with live_engine(store, cache_prefix=f"{sys.argv[3]} {name}", **facts) as engine:
        engine.serve("a", range(100, 123))
        assert engine.scheduler.reset_prefix_cache()
        hits[name] = engine.serve_with("b", list(range(100, 130)), options={"store": False})
pathlib.Path("hits.json").write_text(json.dumps(hits))
"""


@until(32)  # the suite's engine has a draft only there
@pytest.mark.parametrize("commit", ["707c5a6", *LATEST])
def test_objects_hit_as_many_tokens_as_they_did_with_their_release(store, tmp_path, commit):
    run_with(commit, tmp_path, "-c", ENGINES_OF_0_5, store.master_address, repr(OF_0_5), commit)
    earlier = json.loads((tmp_path / "hits.json").read_text())
    assert earlier["tail"] > earlier["state"] > 0

    today = {}
    for name, facts in OF_0_5.items():
        with live_engine(store, cache_prefix=f"{commit} {name}", **facts) as engine:
            today[name] = engine.serve("b", range(100, 130))
            engine.assert_outputs()
    assert today == earlier


WRITER_OF_0_5 = """
import pathlib, sys
from kvledger.tiers.disk.tier import DiskTier
(folder := DiskTier(pathlib.Path(sys.argv[1]))).open()
key = "kvl2@ns@r0@g0@{:04x}".format
assert folder.read(key(98)) == bytes(200_000) and folder.touch(key(98))
for number in range(100, 120):
    folder.write(key(number), memoryview(bytes(200_000)), 200_000)
assert folder.supersede(key(119))
"""


def test_0_5_and_today_share_a_full_folder(tmp_path, tmp_path_factory):
    (folder := DiskTier(tmp_path, 16 << 20)).open()
    key = "kvl2@ns@r0@g0@{:04x}".format

    def write(numbers):
        for number in numbers:
            folder.write(key(number), memoryview(bytes(200_000)), 200_000)

    write(range(100))
    assert (folder.supersede(key(98)), folder.supersede(key(99))) == (True, True)
    before = folder.figures()
    run_with("707c5a6", tmp_path_factory.mktemp("old"), "-c", WRITER_OF_0_5, str(tmp_path))
    after = folder.figures()
    assert after.written_bytes == before.written_bytes + 20 * cost(200_000)
    assert after.evicted_after_s == before.evicted_after_s > 0
    write(range(120, 160))
    assert {number for number in range(90, 160) if not folder.has(key(number))} == {99, 119}
    assert folder.usage()[0] == OWN_BYTES + sum(cost(entry.size) for entry in folder.entries()) <= 16 << 20


@until(36)
@pytest.mark.parametrize("commit", LATEST)
def test_two_releases_hit_each_others_objects_and_files_in_a_full_folder(store, tmp_path, tmp_path_factory, commit):
    folder = DiskTier(tmp_path / "disk", 16 << 20)
    folder.open()
    for number in range(500):
        folder.write(f"kvl2@ballast@r0@g0@{number:04x}", memoryview(bytes(32_000)), 32_000)
    secret = write_secrets(tmp_path / "secret", FIRST)

    def facts(writer, name):
        common = {"cache_prefix": f"{commit}, {writer}, {name}", "num_blocks": 257, "disk_dir": str(folder.root)}
        return common | OF_0_4[name] | ({"secret_file": secret} if "secret_file" in OF_0_4[name] else {})

    def ballast():
        return sum("@ballast@" in entry.key for entry in folder.entries())

    at_start = ballast()
    for name in OF_0_4:
        with live_engine(store, **facts("today", name)) as engine:
            assert serve_all(engine) == NO_HIT
            engine.forget_objects()
    after_today = ballast()
    work = [
        (facts(writer, name), hits) for writer, hits in (("earlier", NO_HIT), ("today", ALL_HIT)) for name in OF_0_4
    ]
    run_with(commit, tmp_path_factory.mktemp("old"), "-c", ENGINES_OF_0_4, store.master_address, repr(work))
    assert at_start > after_today > ballast()

    for name in OF_0_4:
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
LOCAL_ENGINES_OF_0_8: dict[str, dict[str, Any]] = {
    "secret": {"secret_file": True},
    "write-back": {"write_policy": "write_back"},
    "tenant": {"tenant_id": "a"},
    "all three": {"secret_file": True, "write_policy": "write_back", "tenant_id": "a"},
}


@until(36)
@pytest.mark.parametrize(
    ("daemon", "commit", "settings"),
    [
        *(pytest.param(one, commit, {}, id=f"{one}-{commit}") for one in ("earlier", "today") for commit in LATEST),
        *(pytest.param("earlier", RELEASE_0_8, one, id=name) for name, one in LOCAL_ENGINES_OF_0_8.items()),
    ],
)
def test_a_running_local_store_serves_the_other_release(
    start_store, tmp_path, tmp_path_factory, request, daemon, commit, settings
):
    """An earlier engine fills the store. Today's engine inherits the disk tier, and also lets the store grow."""
    request.addfinalizer(lambda: kvledger("store", "stop"))
    adapter = make_adapter(tmp_path / "adapter")
    if "secret_file" in settings:
        settings = settings | {"secret_file": write_secrets(tmp_path / "secret", FIRST)}
    if daemon == "today":
        start_store(disk_dir=str(tmp_path / "disk"))
    old = tmp_path_factory.mktemp("old")
    run_with(commit, old, "-c", ENGINE_ON_A_LOCAL_STORE, tmp_path, repr(PROMPT), repr(settings))
    store = start_store()
    daemons_code = Path(psutil.Process(store.pid).environ()["PYTHONPATH"].split(os.pathsep)[0])
    assert daemons_code.is_relative_to(old) == (daemon == "earlier"), "the other release has started the daemon"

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
    try_set_up(find_local_store(settings).storage(settings).client())
"""


@until(36)
@pytest.mark.parametrize("commit", LATEST)
def test_a_running_engine_hits_and_joins_a_new_store_after_an_upgrade_in_place(tmp_path, tmp_path_factory, commit):
    today = Path(attachment.__file__).parents[1]
    run_with(commit, tmp_path_factory.mktemp("old"), "-c", ENGINE_DURING_AN_UPGRADE, today, tmp_path)


SUITE_OF_0_8 = """
import sys
from kvledger_conformance.__main__ import console
from kvledger_conformance.suite import runner
sys.path.append("conformance/examples")
runner.SCENARIOS = runner.SCENARIOS[:8]
console()
"""


@until(36)
def test_the_suite_reads_the_results_and_replays_the_findings_of_0_8(tmp_path, tmp_path_factory, monkeypatch, capsys):
    old, result, findings = tmp_path_factory.mktemp("old"), tmp_path / "result.json", tmp_path / "findings"
    naive = ["--target=naive:NaiveConnector", '--extra={"master_address": "{address}"}']
    options = ["--machines=none", "--no-shrink", f"--json={result}", f"--scripts={findings}"]
    monkeypatch.setenv("PYTHONHASHSEED", "0")  # otherwise the command starts itself again, with all scenarios
    with pytest.raises(subprocess.CalledProcessError):
        run_with(RELEASE_0_8, old, "-c", SUITE_OF_0_8, *naive, *options)
    broken = {file: file.stem.partition("-")[2] for file in findings.iterdir()}
    assert set(broken.values()) == {"blocks-held-during-dma", "load-errors-complete"}

    monkeypatch.syspath_prepend(old / "conformance/examples")
    for file, name in broken.items():
        assert suite.main(["replay", str(file)]) == suite.EXIT_BROKEN
        assert f"=> {name}" in capsys.readouterr().out
    for command in ("matrix", "guarantees"):
        assert suite.main([command, str(result)]) == suite.EXIT_HOLDS
        assert "blocks-held-during-dma" in capsys.readouterr().out
