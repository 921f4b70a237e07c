"""Watches a rank's threads, and writes down what they do as actions of `spec/models/RankTransfers.tla`.

The recorder judges nothing: it names each step where the code takes it, and TLC decides whether the model allows the step.
A slot of the model is one row of staging memory. The row counts as taken from its first use on.
With a secret, a row and the buffer in which its ciphertext travels are one slot. An object that is decrypted into a thread's own
memory takes no slot: its copy counts as one from shared memory, which the model trusts least.
"""

import contextlib
import ctypes
import functools
from collections import defaultdict
from unittest import mock

from kvledger.local_store.encrypted_memory import EncryptedLocated
from kvledger.local_store.shared_memory import Located
from kvledger.protocol import Kind, Life, RankLedger
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.memory.one_pass import OnePass
from kvledger.worker.memory.staging import StagingArea
from kvledger.worker.transfer.load.loads import StagedLoad
from kvledger.worker.transfer.locked_ledger import LockedRankLedger
from kvledger.worker.transfer.save.staged import StagedSave
from tests.formal.schedules.store import KV_BYTES, block_of, kv

JUNK, SHARED_MEMORY = -1, 0
ROWS_PER_AREA = 12


def around(owner, name, wrapper):
    """A patch that calls `wrapper(method, *arguments)` in the place of the method. `method` is bound."""
    real = getattr(owner, name)
    return mock.patch.object(owner, name, lambda it, *a, **k: wrapper(real.__get__(it), *a, **k))


class Silent:
    """Takes the recorder's place where the model has nothing to say: in direct transfers."""

    events = guards = ()

    def emit(self, *_):
        """Nothing is written down."""

    call = time_out = moved = stop = emit


class Recorder:
    def __init__(self, run, exits: contextlib.ExitStack):
        self.run, self.events, self._on = run, [], True
        self.guards: set[int] = set()
        self._asks_guard: dict[int, bool] = {}
        self._pieces: set[int] = set()
        self._ending: set[int] = set()
        """Threads whose piece is over, but which still hold the guard."""
        self._rows: dict[int, str] = {}
        """For each row in use: "taken", "checked" or "quarantine"."""
        self._row_of: dict[int, int] = {}
        self._gathered: defaultdict[int, list[int]] = defaultdict(list)
        self._copying: set[int] = set()
        for owner, name, wrapper in (
            (RankLedger, "_enqueue", self._enqueue),
            (RankLedger, "start", self._start),
            (RankLedger, "proceed", self._proceed),
            (RankLedger, "copied", self._copied),
            (RankLedger, "_report", self._report),
            (LockedRankLedger, "proceed", self._ask),
            (StagedLoad, "attempt", lambda real, run: self._piece(_blocks(run), real, run)),
            (StagedSave, "gather", lambda real, job, fence: self._piece(job.block_ids, real, job, fence)),
            (StagingArea, "give_back", functools.partial(self._let_go, "Release")),
            (StagingArea, "quarantine", functools.partial(self._let_go, "Quarantine")),
            (Located, "read", self._read),
            (EncryptedLocated, "read", self._read),
            (OnePass, "load", self._load),
            (OnePass, "load_rows", self._load_rows),
            (OnePass, "save", lambda real, ids, slot, *rest: self._gather(slot.address, real, ids, slot, *rest)),
            (CacheLayout, "gather", lambda real, ids, rows: self._gather(rows.data_ptr(), real, ids, rows)),
            (CacheLayout, "scatter", self._scatter),
            (CacheLayout, "clear", self._clear),
        ):
            exits.enter_context(around(owner, name, wrapper))

    @property
    def _thread(self):
        return self.run.turns.current.number

    def emit(self, *event):
        if self._on and not self.run.turns.over:
            self.events.append(event)

    def stop(self):
        self._on = False

    # -- jobs, pieces and the guard ----------------------------------------------

    def _enqueue(self, real, job):
        real(job)
        self.emit("Submit", job.job_id, set(job.block_ids))

    def _start(self, real, *arguments):
        if (job := real(*arguments)) is not None:
            self.emit("Start", job.job_id)
        return job

    def _copied(self, real, job_id):
        self._end_piece()
        if done := real(job_id):
            self.emit("Finish", job_id, set())
        return done

    def _report(self, real, entry, action, result, bad):
        job, life = entry.job, entry.life
        real(entry, action, result, bad)
        if life is Life.QUEUED:
            self.emit("Drop", job.job_id)
        elif life is Life.RUNNING and action == "RankExpire":
            self.emit("GiveUp", job.job_id)
        elif life is Life.RUNNING:
            good = {block for position, block in enumerate(job.block_ids) if position not in bad}
            self.emit("Finish", job.job_id, good if job.kind is Kind.LOAD else set())

    def _piece(self, blocks, real, *arguments):
        self._pieces.add(self._thread)
        self.emit("TakePiece", self._thread, set(blocks))
        try:
            real(*arguments)
        finally:
            self._end_piece()

    def _end_piece(self):
        if (thread := self._thread) in self.guards:
            self._ending.add(thread)
        elif thread in self._pieces:
            self._pieces.remove(thread)
            self._ending.discard(thread)
            self.emit("EndPiece", thread)

    def _ask(self, real, job_id, *, guarded=False):
        self._asks_guard[self._thread] = guarded
        return real(job_id, guarded=guarded)

    def _proceed(self, real, *arguments, **options):
        """This runs under the ledger's lock, so the order of the events is the true order."""
        thread, goes_on = self._thread, real(*arguments, **options)
        if thread in self.guards:
            self.guards.remove(thread)
            self.emit("LeaveGuard", thread)
        if thread in self._ending:
            self._end_piece()
        if goes_on and self._asks_guard[thread]:
            self.guards.add(thread)
            self.emit("EnterGuard", thread)
        for row in self._gathered.pop(thread, ()):
            if goes_on and row in self._rows:
                self.emit("HandOver", thread, row)
        return goes_on

    # -- slots -------------------------------------------------------------------

    def _row(self, address):
        for number, area in enumerate(self.run.areas):
            if 0 <= (offset := address - area.buffer.data_ptr()) < area.buffer.nbytes:
                return 1 + number * ROWS_PER_AREA + offset // self.run.row_bytes
        return SHARED_MEMORY

    def _use(self, address, block):
        row = self._row_of[block] = self._row(address)
        if row in self._rows:
            self.emit("EndQuarantine" if self._rows[row] == "quarantine" else "Release", row)
        self._rows[row] = "taken"
        self.emit("TakeSlot", self._thread, row, block)
        return row

    def _let_go(self, action, real, slot):
        for row in range(first := self._row(slot.address), first + len(slot.rows)):
            if self._rows.get(row, "quarantine") != "quarantine":
                self.emit(action, row)
                del self._rows[row]
                if action == "Quarantine":
                    self._rows[row] = "quarantine"
        real(slot)

    def _filled(self, address, block, right):
        is_right = ctypes.string_at(address, len(right)) == right
        row = self._use(address, block)
        self._rows[row] = "checked" if is_right else "taken"
        self.emit("ReadShared", self._thread, row, block if is_right else JUNK)

    def _read(self, real, key, address, *arguments):
        size = real(key, address, *arguments)
        if self._row(address) != SHARED_MEMORY:
            self._filled(address, block_of(key), self.run.store.content(block_of(key)))
        return size

    def _load_rows(self, real, objects, rows, checksum, keys, **options):
        right = real(objects, rows, checksum, keys, **options)
        for address, block in zip(rows, map(block_of, keys), strict=True):
            self._filled(address, block, kv(block))
        return right

    def _gather(self, address, real, blocks, *arguments):
        real(blocks, *arguments)
        for index, block in enumerate(blocks):
            row = self._use(address + index * self.run.row_bytes, block)
            self._gathered[self._thread].append(row)
            self.emit("Gather", self._thread, row)

    # -- store calls -------------------------------------------------------------

    def call(self, transfers):
        for one in transfers:
            if one.kind == "get":
                self._use(one.row, one.block)
        for one in transfers:
            self.emit("Call", one.thread, self._row(one.row), one.kind)

    def time_out(self, transfer):
        self.emit("TimeOut", self._row(transfer.row))

    def moved(self, one):
        self.emit("MoveLate" if one.late else "Return", self._row(one.row), one.block if one.arrived else JUNK)

    # -- copies into blocks --------------------------------------------------------

    def _begin_copy(self, block, row):
        self._copying.add(block)
        self.emit("BeginCopy", self._thread, block, row)

    def _end_copy(self, block, *, accepted):
        if block in self._copying:
            self._copying.remove(block)
            self.emit("EndCopy", block, block if accepted and self.run.read(block) == kv(block) else JUNK, accepted)

    def _load(self, real, objects, blocks, *arguments, **options):
        for block, address in zip(blocks, objects.bases[:, 0].tolist(), strict=True):
            self._begin_copy(block, self._row(address))
        right = real(objects, blocks, *arguments, **options)
        for block, accepted in zip(blocks, right, strict=True):
            self._end_copy(block, accepted=accepted)
        return right

    def _scatter(self, real, blocks, rows):
        if not self._on:  # a file may have filled the rows
            real(blocks, rows)
            return
        for row in (self._row_of[block] for block in blocks):
            if self._rows.get(row) == "taken":
                self._rows[row] = "checked"
                self.emit("Check", self._thread, row)
        for block in blocks:
            self._begin_copy(block, self._row_of[block])
        real(blocks, rows)
        for block in blocks:
            self._end_copy(block, accepted=True)

    def _clear(self, real, blocks):
        for block in blocks:
            self._end_copy(block, accepted=False)
        real(blocks)
        for block in blocks:
            if self.run.read(block) == bytes(KV_BYTES):
                self.emit("Clear", block)


def _blocks(run):
    return [run.job.block_ids[position] for group in run.groups for position in group.positions]
