"""One seeded schedule of `spec/models/DiskTier.tla`: ranks share a store's memory and a folder, and an operator clears both.

Real: each rank with its keeper, its watch of the master and its late join; the folder's files and locks; `kvledger clear`.
The store and vLLM are simulated. A finding begins with the name of the model's property, if the model has that rule.
"""

import contextlib
import ctypes
import errno
import importlib
import io
import logging
import os
import random
import tempfile
from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest import mock

from kvledger.protocol import Kind
from kvledger.runtime.faults import Faults
from kvledger.runtime.health import Health
from kvledger.tiers.disk import tier as folder_module
from kvledger.tiers.disk.tier import DiskTier
from kvledger.worker.memory.copy_loop import compiled_loop
from kvledger.worker.memory.staging import StagingArea
from kvledger.worker.transfer.context import NoSlotError
from tests.formal.schedules.recorder import around
from tests.formal.schedules.run import MODULES
from tests.formal.schedules.store import HANG_S, QUARANTINE_S
from tests.formal.schedules.tier_store import Client, ClientError
from tests.formal.schedules.turns import Turns
from tests.support.tiers import TieredRank, Tiers, damaged, key, kv, stored

OF_TIERS = """runtime.health runtime.work_queue mooncake.reconnecting mooncake.selftest tiers.disk.locks
worker.transfer.keeper.copies worker.transfer.keeper.errands worker.transfer.keeper.prefetcher worker.transfer.keeper.writes"""
TRACED = [importlib.import_module(f"kvledger.{name}") for name in OF_TIERS.split()]
"""A thread may lose its turn at each of their lines. In the modules that `Run` traces, it does so only at locks and waits."""
TIMES = {
    "tiers.disk.tier.CLEAR_WAIT_S": 1.5,
    "tiers.disk.locks._FIRST_PAUSE_S": 0.1,
    "tiers.disk.locks._LONGEST_PAUSE_S": 0.1,
    "mooncake.reconnecting.JOIN_AGAIN_S": 0.2,
    "worker.transfer.keeper.errands.POLL_S": 0.1,
    "worker.transfer.keeper.prefetcher.POLL_S": 0.1,
    "worker.transfer.keeper.writes.POLL_S": 0.1,
    "watched_tier.WRITE_REST_S": 0.2,
}
"""Shorter waits and fewer polls, so that a run is short."""
TIERS = ("memory", "folder")
NAMES, LAST_LOAD, LAST_SAVE = range(1, 7), 7, 8
STEP_S, BUSY_STEPS, MOST_STEPS = 0.25, 10, 400
LATER_OWNER = 0xFF


class TierRun:
    """Runs at once. `findings` says what went wrong, and `seen` what occurred."""

    def __init__(self, seed):
        compiled_loop()
        self.rng = rng = random.Random(seed)
        self.turns = Turns(rng, {module.__file__ for module in TRACED})
        self.mode = rng.choice(["clear", "clear", "clear of two engines", "discard"])
        self.odds = rng.choice([0.02, 0.1, 0.3])
        """The chance of each fault."""
        self.findings: list[str] = []
        self.seen = Counter([self.mode])
        self.objects: dict[str, bytes] = {}
        self.rows_in_use: list[int] = []
        """The addresses at which the store or the disk may move bytes now."""
        self._away_until = self._disk_hangs_until = 0.0
        self._is_cleared = self._is_clearing = False
        self._discarded: set[int] = set()
        self._jobs, self._released = {}, []
        with contextlib.ExitStack() as exits:
            logging.disable(logging.CRITICAL)
            exits.callback(logging.disable, logging.NOTSET)
            try:
                self._build(exits)
                for part in (self._busy_steps, self._calm_down, self._without_master):
                    if not self.findings:
                        part()
            finally:
                self.findings += [f"a thread has crashed: {error!r}" for error in self.turns.crashes]
                self.turns.end()

    def wrong(self, finding):
        if not self.turns.over:
            self.findings.append(finding)

    def saw(self, event):
        self.seen[f"{event} by {self.turns.current.name.removeprefix('kvledger-').split()[0]}"] += 1

    def has_master(self) -> bool:
        return self.turns.now >= self._away_until

    def pause(self):
        """Each call to a tier may take a while."""
        self.turns.point(0.3 if self.odds else 0.0, longest_s=0.3)

    # -- the engines ---------------------------------------------------------------

    def _build(self, exits):
        rng = self.rng
        root = Path(exits.enter_context(tempfile.TemporaryDirectory()))
        self.tiers = Tiers(root, self.objects, Client(self), exits, self.has_master)
        for name in NAMES:
            self.tiers.place(rng.choice(TIERS), name, stored(name, stale=True))
        for patch in self._patches():
            exits.enter_context(patch)
        settings = replace(
            self.tiers.settings, silence_timeout_s=0.5, quarantine_s=QUARANTINE_S, start_without_store=True
        )
        self.ranks = []
        for _ in range(2 if "two" in self.mode else 1):
            if rng.random() < 0.25:
                self._away_until = self.turns.now + rng.uniform(0, 1)
            client = Client(self, joins_late=not self.has_master())
            self.seen["late join"] += not self.has_master()
            self.ranks.append(TieredRank(settings, client, lambda: self.turns.now))

    def _patches(self):
        turns = self.turns
        for name, virtual in turns.modules().items():
            yield from (mock.patch.object(one, name, virtual) for one in MODULES + TRACED if hasattr(one, name))
        yield from (mock.patch(f"kvledger.{name}", seconds) for name, seconds in TIMES.items())
        yield mock.patch("kvledger.watched_tier.Health", partial(Health, clock=lambda: turns.now))
        yield contextlib.redirect_stdout(io.StringIO())
        yield contextlib.redirect_stderr(io.StringIO())
        for name in ("read_file", "fill_file"):
            yield mock.patch.object(folder_module, name, partial(self._move_file, getattr(folder_module, name)))
        yield mock.patch.object(os, "rename", partial(self._disk_call, os.rename))
        yield around(DiskTier, "clear", self._disk_call)
        yield around(DiskTier, "remove", self._disk_call)
        yield around(StagingArea, "_take", self._take)
        yield around(Faults, "record", self._fault)
        yield around(Faults, "raised", self._raised)

    def _disk_call(self, real, *arguments):
        self.pause()
        self.turns.wait(lambda: self.turns.now >= self._disk_hangs_until, self._disk_hangs_until - self.turns.now)
        answer = real(*arguments)
        self.saw(real.__name__)
        self.check_tiers()
        return answer

    def _move_file(self, real, file, row, *size):
        address = ctypes.addressof(ctypes.c_char.from_buffer(row))
        self.rows_in_use.append(address)
        try:
            if self.rng.random() < self.odds:
                raise OSError(errno.EIO, "the seed says so")
            return self._disk_call(real, file, row, *size)
        finally:
            self.rows_in_use.remove(address)

    # -- checks while the threads run ------------------------------------------------

    def check_tiers(self):
        for tier, other in (TIERS, TIERS[::-1]):
            for name, data in self.tiers.held(tier).items():
                if data == stored(name, stale=True):
                    if self._is_cleared:
                        self.wrong(f"ClearIsFinal: the {tier} has the stale block {name}")
                elif data == damaged(name, other):
                    self.wrong(f"DamageStaysInItsTier: the {tier} has the damaged block {name}")
                elif data not in (stored(name), damaged(name, tier)):
                    self.wrong(f"FileIsWhole: the {tier} has other bytes than those of block {name}")

    def _take(self, real, first, count):
        slot = real(first, count)
        if any(0 <= address - slot.address < slot.rows.nbytes for address in self.rows_in_use):
            self.wrong("RowHasOneUser: a row is taken while its bytes may move")
        return slot

    def _fault(self, real, kind, meaning, **options):
        self.seen[kind] += not self.turns.over
        if options.get("error") is not None:
            self.wrong(f"{kind}: {options['error']!r}")
        real(kind, meaning, **options)

    def _raised(self, real, operation, error):
        if not isinstance(error, ClientError | NoSlotError):
            self.wrong(f"{operation} has raised {error!r}")
        real(operation, error)

    # -- vLLM, the operator and the rest of the world ----------------------------------

    def _busy_steps(self):
        rng, turns = self.rng, self.turns
        removal = rng.randrange(BUSY_STEPS - 2)
        outage, hang = (rng.randrange(3 * BUSY_STEPS) for _ in range(2))
        for step in range(BUSY_STEPS):
            if step == outage or (step == removal and rng.random() < 0.2):
                self._away_until = turns.now + rng.uniform(0, HANG_S)
            if step == hang:
                self._disk_hangs_until = turns.now + HANG_S
            if step == removal:
                self._remove_stale()
            self._evict_or_damage()
            self._request(rng.choice(self.ranks), rng.sample(NAMES, rng.randint(1, 3)))
            self._step()
            if self.findings:
                return

    def _request(self, rank, names):
        action = self.rng.choice(["use", "use", "use", "save", "load", "prefetch"])
        if action == "use":
            rank.use(*names)
        elif action == "save":
            self._note(rank, rank.save(*names))
        elif action == "prefetch":
            rank.prefetch(names, NAMES)
        else:
            tier = self.rng.choice([*TIERS, "folder"])
            self._note(rank, rank.load(tier, *names, copies_up=self.rng.random() < 0.5))

    def _note(self, rank, job):
        self._jobs[rank, job.job_id] = job
        return job

    def _evict_or_damage(self):
        name, tier = self.rng.choice(NAMES), self.rng.choice(TIERS)
        if self.rng.random() < 0.25:
            self.tiers.place(tier, name, damaged(name, tier))
        elif not all(name in self.tiers.held(one) for one in TIERS):
            return  # without its last copy, a stale object could not come back
        elif tier == "memory":
            del self.objects[key(name)]
        else:
            os.unlink(self.tiers.folder.path(key(name)))

    def _remove_stale(self):
        """A discard is final only if no other engine copies the object."""
        if self.mode == "discard":
            self._discarded = set(self.rng.sample(NAMES, 4))
            self.ranks[0].discard(*self._discarded)
        else:
            self._is_clearing = True
            self.turns.spawn(self._clear)

    def _clear(self):
        self._is_cleared = self.tiers.clear(force=self.rng.random() < 0.7)
        self._is_clearing = False
        self.seen["clear done" if self._is_cleared else "clear failed"] += 1
        self.check_tiers()

    def _step(self):
        self.turns.sleep(STEP_S)
        for rank, block in self._released:
            if (rank.blocks[block] != LATER_OWNER).any():
                self.wrong(f"NoFillAfterGiveUp: KV block {block} is written after its job was reported")
        for rank in self.ranks:
            results = rank.collect()
            for word in results.copied:
                self._release(rank, self._jobs[rank, word.job_id])
            for report in results.reports:
                job = self._jobs.pop((rank, report.job_id))
                self.seen[f"{job.kind.value} {report.result.name}"] += 1
                if job.kind is Kind.LOAD:
                    self._check_load(rank, job, report)
                self._release(rank, job)

    def _check_load(self, rank, job, report):
        for position, (block, (name,)) in enumerate(zip(job.block_ids, job.hashes, strict=True)):
            if position in report.bad:
                continue
            self.seen[f"loaded {name}"] += 1
            if rank.blocks[block].tobytes() not in (kv(name), kv(name, stale=True)):
                self.wrong(f"OnlySoundBytesUsed: block {name} counts as loaded, and has wrong bytes")

    def _release(self, rank, job):
        for block in job.block_ids:
            rank.blocks[block] = LATER_OWNER
            self._released.append((rank, block))

    # -- the end of a run ----------------------------------------------------------------

    def _step_until(self, holds, finding, most_steps=MOST_STEPS):
        for _ in range(most_steps):
            self._step()
            if holds() or self.findings:
                return
        self.wrong(finding)

    def _is_idle(self):
        has_work = any(rank.threads.running() or not rank.side.keepers[0].wait_idle(0.0) for rank in self.ranks)
        return not (has_work or self._jobs or self._is_clearing or self.rows_in_use)

    def _calm_down(self):
        """No further fault happens, and no thread stalls."""
        self.odds = 0.0
        self.turns.calm()
        self._step_until(self._is_idle, "the work never ends")
        self._step_until(lambda: all(rank.side.reaches_store() for rank in self.ranks), "a rank never uses the store")
        for tier in TIERS:
            if any(self.tiers.held(tier).get(name) == stored(name, stale=True) for name in self._discarded):
                self.wrong(f"DiscardIsFinal: the {tier} has a discarded block")

    def _without_master(self):
        """The properties that promise progress. Each run checks one of them, in the state that its faults have left."""
        self._away_until, self._disk_hangs_until = float("inf"), 0.0
        self.rng.choice([self._use_folder, self._load_damaged_file, self._hang_disk])(self.ranks[0])

    def _use_folder(self, rank):
        self.tiers.place("folder", LAST_LOAD)
        self._note(rank, rank.load("folder", LAST_LOAD))
        for _ in range(2):  # the writer drops the first save after a clear
            self._note(rank, rank.save(LAST_SAVE))
            self._step_until(self._is_idle, "FolderNeedsNoMaster: a job never ends")
        if not self.seen[f"loaded {LAST_LOAD}"] or LAST_SAVE not in self.tiers.held("folder"):
            self.wrong("FolderNeedsNoMaster: a file is not loaded, or not written")

    def _load_damaged_file(self, rank):
        self.tiers.place("folder", LAST_LOAD, damaged(LAST_LOAD, "folder"))
        self._note(rank, rank.load("folder", LAST_LOAD))
        self._step_until(self._is_idle, "the load of a damaged file never ends")
        if LAST_LOAD in self.tiers.held("folder"):
            self.wrong("FailedFileGoes: a damaged file stays")

    def _hang_disk(self, rank):
        self.tiers.place("folder", LAST_LOAD)
        self._disk_hangs_until = self.turns.now + HANG_S
        self._note(rank, rank.load("folder", LAST_LOAD))
        self._note(rank, rank.save(LAST_SAVE))
        before_its_end = int(HANG_S / STEP_S) - 1
        self._step_until(lambda: not self._jobs, "DiskHoldsNoBlock: a job waits for the disk", before_its_end)
        self._step_until(self._is_idle, "the disk's calls never end")
