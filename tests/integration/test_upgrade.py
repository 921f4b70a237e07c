"""An upgrade keeps the cache: engines hit the objects that b7d0c5a (format 1) and 3b29f12 (format 2) have stored."""

import json
import os
import subprocess
import sys
from typing import Any

import pytest

from kvledger.keys import Heads, KeySpace
from kvledger.protocol import Kind, Result
from tests.support.earlier import unpack
from tests.support.formats import writing_format_1
from tests.support.live import live_engine
from tests.support.ranks import job, same_block
from tests.support.releases import until

FORMAT_1, FORMAT_2 = "b7d0c5a", "3b29f12"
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
    unpack(commit, old)
    command = [sys.executable, "-c", OLD_ENGINES, store.master_address, repr(engines), json.dumps(PROMPT)]
    subprocess.run(command, cwd=old, env=os.environ | {"PYTHONPATH": "impl:conformance:."}, check=True, timeout=600)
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

    assert hit_tokens(read_format_1=False, role="kv_consumer") == 0
    assert hit_tokens() == 16
    assert hit_tokens(read_format_1=False, role="kv_consumer") == 16


def test_one_hit_may_have_blocks_of_both_formats(engines):
    with writing_format_1():
        old = engines()
    new, reader = engines(), engines()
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
    unpack("1a1d6a3", tmp_path)
    command = [sys.executable, "-c", RANK_OF_0_2, store.master_address]
    subprocess.run(
        command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": "impl:conformance:."}, check=True, timeout=300
    )
    assert rank.run(job(2, Kind.LOAD, [8, 9], [2, 3]))[0].result is Result.DONE
    assert same_block(rank, 9, rank, 3)
