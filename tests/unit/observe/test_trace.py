"""A recorder refuses a folder at the start, never disturbs a run after it, and leaves a file that can be read."""

import gzip
import json
import os
import signal
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from kvledger.errors import ConfigError, NotATraceError
from kvledger.observe.meter import Meter
from kvledger.observe.observer import Observer
from kvledger.observe.trace import TraceRecorder, read
from kvledger.protocol import Copied, Report, Result
from kvledger.runtime.faults import Faults
from tests.support.ledgers import make_ledger, store
from tests.support.limits import HANG_S


def test_a_folder_that_cannot_be_written_is_refused_by_name():
    with pytest.raises(ConfigError, match=r"trace_dir = '/proc/none'.*name a directory that this user may write to"):
        TraceRecorder("/proc/none")


def test_only_its_user_can_read_a_trace(tmp_path):
    """Its block hashes confirm a guessed prompt."""
    before = os.umask(0)
    try:
        recorder = TraceRecorder(str(tmp_path))
    finally:
        os.umask(before)
    recorder.close()
    assert stat.S_IMODE(recorder.path.stat().st_mode) == 0o600


def test_a_full_disk_ends_the_recording_and_nothing_else(tmp_path, caplog):
    recorder = TraceRecorder(str(tmp_path))
    recorder._file = open("/dev/full", "w", buffering=1)  # noqa: SIM115 - the recorder closes it
    recorder.record("Reset", epoch="a")
    recorder.record("Reset", epoch="b")
    recorder.close()
    assert "event trace stopped at event 1: OSError: [Errno 28] No space left" in caplog.text


@pytest.mark.parametrize("early", [0, 1])
def test_what_ranks_say_at_once_is_told_in_an_order_that_the_model_allows(tmp_path, early):
    """The last one that reads a job's blocks is followed by their release."""
    ledger = make_ledger("r", num_ranks=2)
    observer = Observer(ledger, Meter(), TraceRecorder(str(tmp_path)), lambda _: None, Faults("test"))
    job = store(ledger, "r", 2)
    copied = Copied(job_id=job.job_id, ranks=(early,))
    ledger.apply_copied(copied, 0.0)
    observer.apply_copied(copied)
    report = Report(job_id=job.job_id, ranks=(0, 1), result=Result.DONE)
    observer.apply_report(report, ledger.apply_report(report, 0.0), 0.0)
    observer.close()
    (recording,) = tmp_path.iterdir()
    _, *events = map(json.loads, recording.read_text().splitlines())
    assert [(e["action"], e["rank"]) for e in events] == [
        ("ApplyCopied", early),
        ("ApplyReport", early),
        ("ApplyReport", 1 - early),
    ]
    assert "retry" in events[-1]


RECORDS_AND_WAITS = """
import sys, time
from kvledger.observe.trace import TraceRecorder
recorder = TraceRecorder(sys.argv[1], ranks=1)
for epoch in range(5):
    recorder.record("Reset", epoch=epoch)
print("recorded", flush=True)
time.sleep(60)
"""


@pytest.mark.parametrize("end", [signal.SIGTERM, signal.SIGKILL])
def test_a_killed_engine_leaves_all_that_it_has_recorded(tmp_path, end):
    engine = subprocess.Popen([sys.executable, "-c", RECORDS_AND_WAITS, str(tmp_path)], stdout=subprocess.PIPE)
    with engine:
        try:
            assert engine.stdout
            assert engine.stdout.readline() == b"recorded\n"
            engine.send_signal(end)
            assert engine.wait(HANG_S) == -end
        finally:
            engine.kill()
    (recording,) = tmp_path.iterdir()
    assert [event.get("epoch") for event in read(recording)] == [None, 0, 1, 2, 3, 4]


OLD = Path(__file__).with_name("recording-b7d0c5a.jsonl")
"""An engine of kvledger at b7d0c5a wrote it: 2 ranks, 3 requests, a put that failed."""


@pytest.mark.parametrize("name", ["old.jsonl", "old.jsonl.gz", "unpacked-by-a-browser.gz", "packed.jsonl"])
def test_recordings_of_older_releases_stay_readable_packed_or_not(tmp_path, name):
    file, data = tmp_path / name, OLD.read_bytes()
    file.write_bytes(gzip.compress(data) if name in ("old.jsonl.gz", "packed.jsonl") else data)
    events = read(file)
    assert len(events) == len(data.splitlines())
    assert (events[0]["version"], events[0]["ranks"]) == (2, 2)


def test_the_line_that_a_killed_engine_did_not_end_is_left_out(tmp_path):
    file, data = tmp_path / "killed.jsonl", OLD.read_bytes()
    file.write_bytes(data[:-9])
    assert len(read(file)) == len(data.splitlines()) - 1


LINES = OLD.read_bytes().splitlines(keepends=True)


@pytest.mark.parametrize(
    ("data", "cause", "remedy"),
    [
        (b"", "empty", "record again"),
        (LINES[0][:20], "first line", "record again"),
        (gzip.compress(OLD.read_bytes())[:-30], "cut", "copy it again"),
        (b"".join(LINES[4:]), "event 4", "whole file"),
        (b"".join(LINES[:4] + LINES[6:]), "event 6", "whole file"),
        (LINES[0].replace(b'"version":2', b'"version":3'), "version 3", "release"),
        (b"GET / HTTP/1.1\n", "line 1", "trace_dir"),
        (b"[1]\n", "line 1", "trace_dir"),
        (b'{"model": "x"}\n', "line 1", "trace_dir"),
        (b"\xff\xfe\x00\n", "line 1", "trace_dir"),
        (LINES[0] + b"\0" * 9 + b"\n", "line 2", "trace_dir"),
    ],
)
def test_what_is_no_recording_is_told_with_its_cause_and_what_to_do(tmp_path, data, cause, remedy):
    file = tmp_path / "file.jsonl"
    file.write_bytes(data)
    with pytest.raises(NotATraceError) as error:
        read(file)
    assert error.value.path == file
    assert cause in error.value.what
    assert remedy in error.value.what
