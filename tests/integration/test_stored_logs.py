"""The commands read the request logs, event traces and findings of earlier releases. `samples/README.md` describes them."""

import json
import random

import pytest

from kvledger_conformance import __main__ as suite
from tests.support.commands import kvledger
from tests.support.earlier import changed_fields
from tests.support.live import live_engine, on_embedded
from tests.support.releases import until
from tests.support.samples import as_the_writers_machine, extract

FIRST_RELEASE = "b7d0c5a"
RELEASE_0_6, RELEASE_0_7, RELEASE_0_8, RELEASE_0_9 = "44b12d83", "1175ceb7", "2cf16f75", "71efb5e8"


def report(*words):
    result = kvledger(*words, "--json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def lines_in(folder):
    lines = [json.loads(line) for file in folder.iterdir() for line in file.read_text().splitlines()]
    return sorted(lines, key=lambda line: line["timestamp"])


def test_logs_without_a_key_are_planned_alike_and_their_event_traces_are_drawn(tmp_path):
    logs = extract(f"logs-{RELEASE_0_6}", tmp_path)
    earlier = json.loads((logs / "plan.json").read_bytes())
    today = report("plan", logs / "records", "--disk=64MiB", "--sizes=1MiB")
    assert changed_fields("kvledger plan, records", today) == set()
    assert today["warnings"] == earlier.pop("warnings")
    del earlier["sampled_requests"]
    parts = [(earlier.pop("today"), today["today"]), (earlier.pop("sizes")[0], today["sizes"][0]), (earlier, today)]
    for before, now in parts:
        assert {name: now[name] for name in before} == pytest.approx(before)
    assert report("explain", logs / "records")["requests"] == 2

    shown = [kvledger("trace", "show", file, "-o", tmp_path / "page.html") for file in (logs / "events").iterdir()]
    assert [one.exit_code for one in shown] == [0, 0]


@pytest.mark.parametrize("commit", [RELEASE_0_7, RELEASE_0_9])
def test_keyed_logs_are_explained_alike(tmp_path, commit):
    logs = extract(f"logs-{commit}", tmp_path)
    earlier = json.loads((logs / "explain.json").read_bytes())
    today = report("explain", logs / "records", "--by-tenant")
    assert changed_fields("kvledger explain, tenants", today) == set()
    for name in ("requests", "prompt_tokens", "computed_tokens", "engines", "simulated", "warnings"):
        assert today[name] == earlier[name], name
    for before, now in zip(earlier["causes"] + earlier["changes"], today["causes"] + today["changes"], strict=True):
        assert before.items() <= now.items()
    assert today["verdict"]["position"] == earlier["verdict"]["position"] == 200

    planned = report("plan", logs / "records")
    assert changed_fields("kvledger plan, keyed records", planned) == set()
    assert (planned["requests"], planned["warnings"]) == (earlier["requests"], [])


@until(32)  # the ids depend on the namespace
@pytest.mark.long
@pytest.mark.parametrize("commit", [RELEASE_0_7, RELEASE_0_9])
def test_an_earlier_seed_keys_todays_logs(tmp_path, start_store, monkeypatch, commit):
    """The writer's store has stopped, so only the file record-seed can give a new engine the key of its logs."""
    as_the_writers_machine(monkeypatch)
    records = extract(f"logs-{commit}", tmp_path) / "records"
    earlier = lines_in(records)
    prompt = random.Random(0).choices(range(100, 400), k=801)
    prompt[200] = 400
    store = start_store(global_segment_size="32MiB")
    around = on_embedded(store.directory, record_dir=str(records))
    with live_engine(store, around=around, num_blocks=513, max_model_len=1024, max_num_batched_tokens=1024) as engine:
        engine.serve("again", prompt, max_tokens=earlier[0]["output_length"])
    first, (last,) = earlier[0], (line for line in lines_in(records) if line not in earlier)
    assert first["engine"] != last["engine"]
    assert (first["key"], first["hash_ids"][:-1]) == (last["key"], last["hash_ids"][:-1])  # the last id is random
    for name in ("fine_ids", "marks"):
        assert first["prefill"][name] == last["prefill"][name], name
    for command in ("explain", "plan"):
        together = report(command, records)
        assert together["requests"] == 8
        assert [warning for warning in together["warnings"] if "idle gap" not in warning] == []


@pytest.mark.parametrize(
    ("command", "option", "field"), [("explain", "--by-tenant", "causes"), ("plan", "--sizes=1MiB", "today")]
)
def test_logs_keep_their_write_policy(tmp_path, command, option, field):
    logs = extract(f"logs-{RELEASE_0_8}", tmp_path)
    today = report(command, logs / "records", option)
    assert changed_fields(f"kvledger {command}, write-back", today) == set()
    assert today[field] == json.loads((logs / f"{command}.json").read_bytes())[field]


def test_the_report_of_an_outage_keeps_its_fields(tmp_path):
    lines = lines_in(extract(f"logs-{RELEASE_0_8}", tmp_path) / "records")
    for line in lines:
        line["prefill"]["reason"] = "no_answer"
    (log := tmp_path / "outage.jsonl").write_text("\n".join(map(json.dumps, lines)))
    today = report("explain", log)
    assert changed_fields("kvledger explain, outage", today) == set()
    assert [incident["kind"] for incident in today["incidents"]] == ["outage"]


@until(36)
@pytest.mark.long
@pytest.mark.parametrize("commit", [FIRST_RELEASE, RELEASE_0_8, RELEASE_0_9])
def test_the_suite_reads_earlier_results_and_replays_their_findings(tmp_path, monkeypatch, capsys, commit):
    monkeypatch.setenv("PYTHONHASHSEED", "0")  # otherwise the command starts itself again
    # The findings name this module. Only the suite may import it, because it first puts its simulated store in place.
    (tmp_path / "naive.py").write_text("from kvledger_conformance.connectors.naive import NaiveConnector\n")
    monkeypatch.syspath_prepend(tmp_path)
    extract(f"findings-{commit}", tmp_path)
    broken = {file: file.stem.partition("-")[2] for file in (tmp_path / "findings").iterdir()}
    assert "blocks-held-during-dma" in broken.values()
    for file, name in broken.items():
        assert suite.main(["replay", str(file)]) == suite.EXIT_BROKEN
        assert f"=> {name}" in capsys.readouterr().out
    for command in ["matrix"] if commit == FIRST_RELEASE else ["matrix", "guarantees"]:  # its result has no verdicts
        assert suite.main([command, str(tmp_path / "result.json")]) == suite.EXIT_HOLDS
        assert "blocks-held-during-dma" in capsys.readouterr().out
