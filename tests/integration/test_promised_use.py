"""What programs and scripts do after the manual of the last release. `unit/test_promises.py` checks only names."""

import json
import socket
import types
from pathlib import Path

import pytest

from tests.support import own_parts
from tests.support.commands import kvledger
from tests.support.earlier import changed_fields, run_in_last_release
from tests.support.live import PROMPT, live_engine, on_embedded

PROGRAM_IN_THE_RELEASE = """
import sys, types
sys.path.append(sys.argv[1])
import own_parts
from tests.support.live import PROMPT, live_engine
for hit in (0, 16):
    store = types.SimpleNamespace(master_address=sys.argv[2])
    with live_engine(store, connector=own_parts.Connector, master_http="off") as engine:
        assert engine.serve("a", PROMPT) == hit
"""


@pytest.fixture
def no_master():
    """An address at which nobody listens."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{unused.getsockname()[1]}"


def test_a_connector_with_its_own_parts_saves_and_hits(no_master):
    store = types.SimpleNamespace(master_address=no_master)
    for hit in (0, 16):
        with live_engine(store, connector=own_parts.Connector, master_http="off", store_secret="auto") as engine:
            assert engine.serve("a", PROMPT) == hit
            engine.assert_outputs()
            assert engine.connector.snapshot()["faults"] == {}
    assert own_parts.used == {f"client for {no_master}", "fence", "scheduler side"}


@pytest.mark.long
def test_that_connector_works_in_the_last_release_too(no_master, tmp_path):
    (program := tmp_path / "program").mkdir()
    (program / "own_parts.py").write_bytes(Path(own_parts.__file__).read_bytes())
    run_in_last_release(tmp_path, PROGRAM_IN_THE_RELEASE, program, no_master)


def report(case, *options):
    """What the command of this case prints, after a check of its fields."""
    printed = json.loads(kvledger(*case.partition(",")[0].split()[1:], "--json", *options).stdout)
    assert changed_fields(case, printed) == set(), case
    return printed


@pytest.mark.parametrize("case", ["memory", "folder"])
def test_the_commands_describe_a_store_with_the_same_fields(start_store, tmp_path, monkeypatch, case):
    monkeypatch.setenv("KVLEDGER_GLOBAL_SEGMENT_SIZE", "32MiB")
    if case == "folder":
        monkeypatch.setenv("KVLEDGER_DISK_DIR", str(tmp_path / "disk"))
    store = start_store(global_segment_size="32MiB")
    with live_engine(store, around=on_embedded(store.directory)) as engine:
        engine.serve("a", PROMPT)
        engine.await_files()
    assert report(f"kvledger store show, {case}")["running"]
    assert report(f"kvledger doctor, {case}", "--settings")["well"]
    (namespace,) = report(f"kvledger keys, {case}", "--sample=2")["namespaces"]
    assert namespace["whole"] == 5
    if case == "folder":
        assert kvledger("store", "stop").exit_code == 0
        assert not report("kvledger store show, no store")["running"]
        assert report("kvledger keys, no store")["namespaces"][0]["files"] == 5


def test_plan_describes_a_trace_with_the_same_fields(tmp_path):
    """Two prompts, and a pause that counts as an idle gap. Each line has further fields, as in a gateway's log."""
    common = {"input_length": 1100, "output_length": 9, "key": 17, "prefill": 0.25, "delay": -1}
    lines = [common | {"timestamp": at, "hash_ids": [at % 2, 2, 3]} for at in (*range(40), 9000)]
    (trace := tmp_path / "trace.jsonl").write_text("\n".join(map(json.dumps, lines)))
    assert report("kvledger plan, trace", trace, "--token-size=1KiB", "--sizes=1GiB")["requests"] == 41

    options = ["--model=moonshotai/Kimi-K3", "--kv-cache-dtype=fp8", "--time-unit=s", "--routing=random", "--engines=2"]
    planned = report("kvledger plan, model", trace, *options, "--engine-cache=16GiB", "--memory=48GiB", "--disk=400GiB")
    assert (planned["counted_seconds"], planned["other_routing"]["routing"]) == (39, "session")
