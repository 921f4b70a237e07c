"""Engines record their requests, and `kvledger plan` reads the records."""

import json
import os
import threading

import pytest

from kvledger.keys import is_note, parse_key
from kvledger.scheduler.request_log import files, requests
from kvledger.scheduler.request_log.files import LogFiles
from kvledger_conformance.engine.compat import STATE
from tests.support.commands import kvledger
from tests.support.limits import HANG_S
from tests.support.processes import wait_until
from tests.support.secret_files import FIRST, write_secrets

BLOCK = 4
SIZE = {"num_blocks": 100, "max_model_len": 128}


@pytest.fixture
def records(tmp_path, monkeypatch):
    monkeypatch.setattr(requests, "WRITE_EVERY_S", 0.05)
    return tmp_path / "records"


def prompt(blocks):
    return list(range(100, 100 + blocks * BLOCK + 1))


def lines_in(records, count):
    def lines():
        return [line for path in records.glob("*") for line in path.read_text().split("\n")[:-1]]

    wait_until(lambda: len(lines()) == count)
    return sorted(map(json.loads, lines()), key=lambda line: line["timestamp"])


@pytest.mark.parametrize(
    ("model", "state_blocks"),
    [
        ({}, 0),
        ({"save_decode_cache": True}, 0),
        ({"windows": (None, STATE), "ranks": 2}, 1),
        ({"windows": (None, 8)}, 2),
    ],
    ids=["attention", "answers", "state", "window"],
)
def test_the_records_of_two_engines_give_their_hits_and_sizes(engines, folder, records, model, state_blocks):
    fleet = [engines(**SIZE, **model, record_dir=str(records), disk_dir=str(folder.root)) for _ in range(2)]
    tokens, hit, total = prompt(3), 0, 0
    for turn in range(4):
        engine = fleet[turn % 2]
        assert engine.scheduler.reset_prefix_cache()
        hit += engine.serve(f"r{turn}", tokens, 2 * BLOCK)
        total += len(tokens)
        tokens = [*engine.requests[f"r{turn}"].all_token_ids, *[7] * BLOCK]
        engine.await_files()
        lines_in(records, turn + 1)
    report = json.loads(kvledger("plan", str(records), "--json").stdout)
    sizes = {parse_key(entry.key).group: entry.size for entry in folder.entries() if not is_note(entry.key)}
    ranks = model.get("ranks", 1)
    assert (report["engines"], report["today"]["tier"], report["today"]["hit_rate"]) == (2, "disk", hit / total)
    assert (report["token_bytes"], report["state_bytes"]) == (
        ranks * sizes[0] / BLOCK,
        ranks * state_blocks * sizes.get(1, 0),
    )


def test_ids_are_equal_only_for_engines_with_the_same_secret(engines, records, tmp_path):
    secret = write_secrets(tmp_path / "secret", FIRST)
    for facts in ({"secret_file": secret}, {"secret_file": secret}, {}):
        engines(**SIZE, **facts, record_dir=str(records)).serve("a client's text", prompt(3))
    lines = lines_in(records, 3)
    first, second, plain = (set(line["hash_ids"][:3]) for line in lines)
    assert (first, len(first | plain)) == (second, 6)
    assert lines[0].keys() - {"facts"} == {
        "timestamp",
        "input_length",
        "output_length",
        "hash_ids",
        "block_tokens",
        "engine",
        "prefill",
        "key",
    }
    assert "client" not in str(lines)


def test_a_long_context_gets_the_ids_of_mooncakes_traces(engines, records, monkeypatch):
    monkeypatch.setattr(requests, "SHORT_CONTEXT", 1200)
    engines(num_blocks=400, max_model_len=1200, max_num_batched_tokens=1200, record_dir=str(records)).serve(
        "a", [7] * 1100, 2
    )
    (line,) = lines_in(records, 1)
    assert (line["input_length"], line["output_length"], len(line["hash_ids"]), line["block_tokens"]) == (
        1100,
        2,
        3,
        512,
    )


def test_a_disk_that_is_full_or_hangs_costs_only_the_record(engines, records, monkeypatch):
    monkeypatch.setattr(requests, "MOST_WAITING", 1)
    engine = engines(**SIZE, record_dir=str(records))
    real, reached, may_go_on = os.open, threading.Event(), threading.Event()

    def open_on_bad_disk(path, *arguments):
        if str(path).startswith(str(records)) and not reached.is_set():
            reached.set()
            may_go_on.wait(HANG_S)
            return real("/dev/full", os.O_WRONLY)
        return real(path, *arguments)

    monkeypatch.setattr(os, "open", open_on_bad_disk)
    for blocks in (1, 2, 3):
        assert engine.scheduler.reset_prefix_cache()
        assert engine.serve(f"r{blocks}", prompt(blocks)) == (blocks - 1) * BLOCK
        assert reached.wait(HANG_S)
    may_go_on.set()
    assert [line["input_length"] for line in lines_in(records, 1)] == [len(prompt(2))]
    assert engine.connector.snapshot()["faults"] == {"record behind": 1, "record not written": 1}
    engine.assert_outputs()


def test_the_records_of_all_starts_share_one_limit_and_other_files_stay(records, monkeypatch):
    monkeypatch.setattr(files, "FILE_BYTES", 100)
    monkeypatch.setattr(files, "MOST_BYTES", 300)
    records.mkdir()
    (records / "requests-mine.jsonl").write_bytes(bytes(999))
    for start in range(3):
        record = LogFiles(records, f"{start:08}")
        for _ in range(4):
            record.append(bytes(50))
            for path in records.iterdir():
                os.utime(path, (0, path.stat().st_mtime - 1))
    left = sorted(path.stem.removeprefix("requests-") for path in records.iterdir())
    assert left == ["00000001-000001", "00000002-000000", "00000002-000001", "mine"]
