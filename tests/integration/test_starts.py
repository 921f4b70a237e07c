"""Engines that have stopped leave nothing: no process, socket, file or shared memory, nor memory in the process they were in."""

import json
import os
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from tests.support.processes import processes_with
from tests.support.starts import starts

PROCESSES = 8
"""At once: most of an engine's end is Mooncake's, which sleeps for a second or two."""
SETTLED = 25
"""Engines after which a process has all that it keeps: modules, arenas of the allocator."""
MOST_KIB = 50
"""More memory after an engine than before it."""
LATE = {"threads": 4, "files": 4}
"""Mooncake starts some threads at their first use, which may be late. A leak of one for each store would add ten."""
MARK = "KVLEDGER_TEST_RUN"


def test_a_process_has_after_three_engines_what_it_had_after_two(tmp_path: Path) -> None:
    had = [{name: count for name, count in after.items() if name != "KiB"} for after in starts(tmp_path, 3)]
    assert had[2] == had[1]


@pytest.mark.deep
@pytest.mark.timeout(3600)
def test_a_thousand_starts_and_stops_leave_nothing(tmp_path: Path) -> None:
    """With the store that kvledger starts itself, which ends and begins anew a hundred times."""
    count = int(os.environ.get("STARTS", "1000"))
    mark, temporary = uuid.uuid4().hex, tmp_path / "tmp"
    temporary.mkdir()
    shared = set(os.listdir("/dev/shm"))
    children = [
        subprocess.Popen(
            [sys.executable, "-m", "tests.support.starts", str(tmp_path / str(number)), str(count // PROCESSES)],
            env={**os.environ, MARK: mark, "TMPDIR": str(temporary), "PYTHONPATH": os.pathsep.join(sys.path)},
            stdout=subprocess.PIPE,
            text=True,
        )
        for number in range(PROCESSES)
    ]
    try:
        for child in children:
            had = [json.loads(line) for line in child.communicate()[0].splitlines()]
            assert (child.returncode, len(had)) == (0, count // PROCESSES + 1)
            settled, last = had[SETTLED], had[-1]
            grown = (last.pop("KiB") - settled.pop("KiB")) / (len(had) - 1 - SETTLED)
            print(f"{grown:.1f} KiB more per engine, of {had[0]['KiB']}")
            assert {name: now for name, now in last.items() if now > settled[name] + LATE.get(name, 0)} == {}
            assert grown < MOST_KIB
    finally:
        for child in children:
            child.kill()
            child.wait()
    assert processes_with(f"{MARK}={mark}", "environ") == []
    assert os.listdir(temporary) == []
    new = set(os.listdir("/dev/shm")) - shared
    of_multiprocessing = ("sem.mp-", "psm_")  # kvledger does not use that module, but other tests may run meanwhile
    assert [name for name in new if not name.startswith(of_multiprocessing)] == []
    kept = {path.name for folder in tmp_path.glob("[0-9]*") for path in folder.iterdir()}
    (model,) = {name for name in kept if name.startswith("model-")}
    assert kept <= {"lock", "daemon.log", "kvledger-store-secret", model}, "docs/internals/formats.md lists what stays"
