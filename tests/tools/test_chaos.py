"""The judges of `./dev chaos` say no when they must."""

import json
from typing import Any

import pytest

from demo import chaos
from harness import log_lines

GOOD: dict[str, Any] = {
    "counts": {"requests": 10, "finished": 10},
    "wrong": [],
    "idle": True,
    "preemptions": 3,
    "kills": 2,
    "hit_tokens_in_calm": 64,
    "snapshot": {"blocks_pinned": 0, "open_jobs": 0},
    "left_on_ranks": [{"queued": 0, "quarantined_rows": 0}] * 2,
    "audit": {"audited": 5, "poisoned": 0, "examples": []},
    "log_lines": [],
}


def test_a_good_run_has_no_fault():
    assert chaos.faults(GOOD) == []


@pytest.mark.parametrize(
    "change",
    [
        {"counts": {"wrong": 1}},
        {"idle": False},
        {"preemptions": 0},
        {"kills": 0},
        {"hit_tokens_in_calm": 0},
        {"snapshot": {"blocks_pinned": 1, "open_jobs": 0}},
        {"snapshot": {"blocks_pinned": 0, "open_jobs": 1}},
        {"left_on_ranks": [{"queued": 0}, {"quarantined_rows": 1}]},
        {"audit": {"audited": 5, "poisoned": 1, "examples": ["key"]}},
        {"audit": {"audited": 0, "poisoned": 0, "examples": []}},
        {"log_lines": ["a line"]},
    ],
    ids=json.dumps,
)
def test_one_thing_that_is_wrong_is_one_fault(change):
    assert len(chaos.faults(GOOD | change)) == 1


def test_a_line_that_nobody_expects_is_told_once(tmp_path):
    log = tmp_path / "engine.log"
    log.write_text(
        "INFO all is well, ERRORS: none\n"
        "E1217 11:07:09.6 1 client.cpp:5106] Query failed for key 'kvl1@ab@r0@g0@cd': RPC_FAIL\n"
        "(Worker_TP0 pid=1) WARNING 12-17 [faults.py:115] kvledger rank 0: put TRANSFER_FAIL, 5 times: bytes may move\n"
        "(Worker_TP0 pid=1) ERROR 12-17 [faults.py:115] kvledger rank 0: put lane died: KeyError: 5\n"
        "(Worker_TP1 pid=2) ERROR 12-17 [faults.py:115] kvledger rank 0: put lane died: KeyError: 7\n"
        "Traceback (most recent call last):\n"
    )
    told = log_lines.unexpected([log])
    assert [line.split(": ", 1)[1][:11] for line in told] == ["(Worker_TP0", "Traceback ("]
