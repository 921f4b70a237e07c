"""The event trace: complete when on, absent when off, harmless when it fails."""

import itertools
import json
from pathlib import Path
from typing import Any
from unittest import mock

from harness.faults import Fault
from kvledger.observe.trace import TraceRecorder, read
from tests.support.live import PROMPT, live_engine


def test_trace_tells_every_job_from_its_emission_to_its_release(store, tmp_path):
    with live_engine(store, ranks=2, trace_dir=str(tmp_path), retry_backoff_s=0.01) as engine:
        engine.clients["rank1"].add(Fault(operation="put", call=1, code=-600))
        for name in "abc":
            engine.add(name, PROMPT, max_tokens=30)
        engine.assert_right()
        (file,) = tmp_path.iterdir()
        seen = {event["action"] for event in read(file)}  # while the engine runs: a kill would leave the same
        assert {"BeginGeneration", "EmitStore", "ApplyReport", "EndGeneration"} <= seen

    events = recorded(tmp_path)

    assert [e["seq"] for e in events] == list(range(len(events)))
    assert events[0]["action"] == "Header"
    emitted = {e["job"]: e["blocks"] for e in events if e["action"] == "EmitStore" and e["job"] is not None}
    released = {e["job"]: e["blocks"][::-1] for e in events if e["action"] == "Release"}
    assert emitted == released
    for job in emitted:
        assert sorted(e["rank"] for e in events if e["action"] == "ApplyReport" and e["job"] == job) == [0, 1]
    assert any(e["action"] == "ApplyReport" and e["result"] == "FAILED" for e in events)


def recorded(folder: Path) -> list[dict[str, Any]]:
    """The events of an engine that has been closed."""
    (path,) = folder.iterdir()
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_a_failed_load_tells_what_was_lost(store, tmp_path):
    with live_engine(store, cache_prefix="lost") as cold:
        cold.serve("a", PROMPT)
    with live_engine(store, trace_dir=str(tmp_path), cache_prefix="lost") as engine:
        engine.clients["rank0"].add(Fault(operation="get", call=1, code=-704, positions=frozenset({2})))
        engine.serve("a", PROMPT)
        assert engine.connector.snapshot()["load_jobs"]["failed"] == 1
        engine.assert_right()

    events = recorded(tmp_path)

    begin = next(e for e in events if e["action"] == "BeginGeneration")
    (load,) = (e for e in events if e["action"] == "EmitLoad")
    assert load["names"] == begin["hashes"][: len(load["names"])]
    (report,) = (e for e in events if e["action"] == "ApplyReport" and e["job"] == load["job"])
    assert report["bad"] == [2]
    lost = events[events.index(report) + 1]
    assert (lost["action"], lost["names"]) == ("Forget", [load["names"][2]])


def test_request_that_ends_while_it_waits_is_told(store, tmp_path):
    with live_engine(store, trace_dir=str(tmp_path)) as engine:
        engine.add("a", PROMPT)
        engine.abort("a")
        engine.run_to_idle()
    assert [e["action"] for e in recorded(tmp_path)] == ["Header", "EndRequest"]


def test_store_that_is_left_alone_fills_no_trace(store, tmp_path):
    """Under backoff each step tries again and changes nothing."""
    with live_engine(store, trace_dir=str(tmp_path), retry_backoff_s=60.0, max_store_attempts=9) as engine:
        engine.clients["rank0"].add(Fault(operation="put", call=1, code=-200))
        engine.serve("a", PROMPT, max_tokens=30)

    stores = [e for e in recorded(tmp_path) if e["action"] == "EmitStore"]

    assert engine.steps > 30
    states = [(e["job"], e["frontier"], e["retry"]) for e in stores]
    assert all(one != other for one, other in itertools.pairwise(states))
    assert len(stores) < engine.steps / 3


def test_nothing_is_written_by_default(store):
    with live_engine(store) as engine, mock.patch.object(TraceRecorder, "record") as record:
        engine.serve("a", PROMPT)
    assert not record.called


def test_recorder_that_fails_is_removed_and_does_no_harm(tmp_path, caplog):
    recorder = TraceRecorder(str(tmp_path))
    recorder.record("Bad", value=object())
    recorder.record("After")
    assert [json.loads(line)["action"] for line in recorder.path.read_text().splitlines()] == ["Header"]
    assert "trace stopped" in caplog.text
