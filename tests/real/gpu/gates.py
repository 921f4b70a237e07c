"""Stops a rank's real threads at three points of a job. A gate only delays a call, and never waits for the device."""

import contextlib
import functools
import threading
from collections import defaultdict
from unittest import mock
from weakref import WeakKeyDictionary

from kvledger.worker.transfer.load.loads import StagedLoad
from kvledger.worker.transfer.locked_ledger import LockedRankLedger
from kvledger.worker.transfer.save.staged import StagedSave

TIMEOUT_S = 60.0
COPY, MOVE, FINISH = "copy", "move", "finish"
"""A save waits for its fence and copies its blocks; a save is put, or a load runs; the job's report is made."""
_BY_LEDGER = WeakKeyDictionary()


class Gates:
    """The gates of one rank. They are open until `close`."""

    def __init__(self, side):
        _BY_LEDGER[side._ledger] = self
        self.closed = False
        self._changed = threading.Condition()
        self._opened, self._passed = defaultdict(set), defaultdict(set)

    def close(self):
        self.closed = True

    def open(self):
        with self._changed:
            self.closed = False
            self._changed.notify_all()

    def let_pass(self, point, job_id):
        """Open one gate, and wait until the job has done what lies behind that gate."""
        self._note(self._opened, point, job_id)
        self._wait(lambda: job_id in self._passed[point], f"job {job_id} has not passed the gate '{point}'")

    @contextlib.contextmanager
    def passing(self, point, job_id):
        if point == FINISH:  # a thread gets here from within its move
            self._note(self._passed, MOVE, job_id)
        self._wait(lambda: not self.closed or job_id in self._opened[point], f"the gate '{point}' has not opened")
        yield
        self._note(self._passed, point, job_id)

    def _note(self, jobs, point, job_id):
        with self._changed:
            jobs[point].add(job_id)
            self._changed.notify_all()

    def _wait(self, condition, otherwise):
        with self._changed:
            if not self._changed.wait_for(condition, TIMEOUT_S):
                raise TimeoutError(f"{otherwise} within {TIMEOUT_S:g} s")


def _gate_before(owner, method, point, ledger_and_job):
    real = getattr(owner, method)

    @functools.wraps(real)
    def gated(self, first, *others):
        ledger, job_id = ledger_and_job(self, first)
        gates = _BY_LEDGER.get(ledger)  # a rank has no gates during its self-test
        with gates.passing(point, job_id) if gates else contextlib.nullcontext():
            return real(self, first, *others)

    return mock.patch.object(owner, method, gated)


@contextlib.contextmanager
def installed():
    """Ranks that are built inside the block can have `Gates`."""
    with (
        _gate_before(StagedSave, "gather", COPY, lambda save, job: (save.context.ledger, job.job_id)),
        _gate_before(StagedSave, "send", MOVE, lambda save, batches: (save.context.ledger, batches[0].job.job_id)),
        _gate_before(StagedLoad, "_move", MOVE, lambda load, run: (load.context.ledger, run.job.job_id)),
        _gate_before(LockedRankLedger, "finish", FINISH, lambda ledger, job_id: (ledger, job_id)),
    ):
        yield
