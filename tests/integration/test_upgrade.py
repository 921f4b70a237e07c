"""An upgrade keeps the cache: today's engines hit the objects that the code of b7d0c5a stored (format 1)."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.formats import writing_format_1
from tests.support.live import live_engine
from tests.support.releases import until

FORMAT_1 = "b7d0c5a"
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
OLD_ENGINES = """
import ast, sys, types
from tests.support.live import live_engine
store = types.SimpleNamespace(master_address=sys.argv[1])
for name, (facts, _) in ast.literal_eval(sys.argv[2]).items():
    with live_engine(store, cache_prefix=name, **facts) as engine:
        engine.add("a", ast.literal_eval(sys.argv[3]))
        engine.run_to_idle()
"""


@pytest.fixture(scope="module")
def old_store(store, tmp_path_factory):
    """The store, filled by the code of that commit."""
    old = tmp_path_factory.mktemp("old")
    archive = subprocess.run(
        ["git", "archive", FORMAT_1], cwd=Path(__file__).parents[2], capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip(f"this checkout does not have commit {FORMAT_1}")
    subprocess.run(["tar", "-x", "-C", old], input=archive.stdout, check=True)
    command = [sys.executable, "-c", OLD_ENGINES, store.master_address, repr(ENGINES), json.dumps(PROMPT)]
    subprocess.run(command, cwd=old, env=os.environ | {"PYTHONPATH": "impl:conformance:."}, check=True, timeout=600)
    return store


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
