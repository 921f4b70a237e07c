"""One seeded schedule: a real rank between a simulated vLLM and a simulated store, with a check of every byte.

Real: `RankSide` with its threads, staging, copies, checksums and compression; shared memory; the daemon's socket and threads.
vLLM gives each block to another request as soon as the rank lets it go. The seed also chooses the settings and the faults.
"""

import contextlib
import ctypes
import importlib
import itertools
import logging
import os
import random
from collections import Counter
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest import mock

import numpy as np
import torch

from harness.ranks import BareRank
from kvledger.keys import CHECKED, COMPRESSED, KeySpace
from kvledger.local_store import memory_files, shared_memory
from kvledger.local_store.encrypted_memory import EncryptedMemory
from kvledger.mooncake.encrypted import encrypted
from kvledger.protocol import Job, Kind
from kvledger.runtime.faults import Faults
from kvledger.runtime.scratch import MEMORY
from kvledger.settings.loading import load_settings
from kvledger.settings.storage import Storage
from kvledger.worker import parts as rank_parts
from kvledger.worker.fence import Fence, FenceTimeoutError
from kvledger.worker.memory import staging
from kvledger.worker.memory.copy_loop import CopyLoop, Unusable, compiled_loop
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.memory.one_pass import OnePass
from kvledger.worker.transfer.keeper.prefetcher import Prefetcher
from kvledger.worker.transfer.save import staged as staged_save
from kvledger.worker.transfer.threads.staged import StagedThreads
from tests.formal.schedules.folder import DiskTier
from tests.formal.schedules.recorder import ROWS_PER_AREA, Recorder, Silent, around
from tests.formal.schedules.store import (
    BLOCKS,
    HANG_S,
    KV_BYTES,
    PUT_TIMEOUT_S,
    QUARANTINE_S,
    ROW_BYTES,
    Daemon,
    Death,
    Store,
    kv,
)
from tests.formal.schedules.turns import Turns
from tests.support.watched import for_rank
from tests.support.zstd import compress

IN_TRANSFER = """base load.into_blocks load.loads load.pieces load.queue load_times locked_ledger save.direct send_queue
save.staged threads.base threads.direct threads.readers threads.staged store.batches store.locations store.shared tier_reads"""
ELSEWHERE = """runtime.background local_store.memory_server local_store.shared_memory worker.memory.one_pass
worker.memory.staging worker.side runtime.silence watched_tier cipher local_store.encrypted_memory mooncake.buffers
mooncake.encrypted tiers.encrypted"""
CONCURRENT = [*ELSEWHERE.split(), *(f"worker.transfer.{name}" for name in IN_TRANSFER.split())]
MODULES = [importlib.import_module(f"kvledger.{name}") for name in CONCURRENT]
"""Their threads, locks and clocks are virtual, and a thread may lose its turn at each of their lines."""
MODES = (*["one pass"] * 4, "as on a GPU", "without the loop", "direct")
TRANSFER_TIMEOUT_S = 1.0
STEP_S, BUSY_STEPS, MOST_STEPS = 0.1, 6, 1500
EARLIER_OWNER, LATER_OWNER = b"\xfe" * KV_BYTES, b"\xff" * KV_BYTES
SETTINGS = replace(
    load_settings({}, {}),
    load_timeout_s=0.5,
    silence_timeout_s=0.3,
    quarantine_s=QUARANTINE_S,
    breaker_failures=99,
    shutdown_timeout_s=0.5,
)


class CopyError(RuntimeError):
    """A copy into blocks raises after it has written."""


class Forward(Fence):
    """Passes when the GPU has run the step."""

    def __init__(self, turns):
        super().__init__(None)
        self.turns, self.done = turns, False

    def passed(self):
        return self.done

    def wait(self, timeout_s):
        if not self.done and not self.turns.wait(self.passed, timeout_s):
            raise FenceTimeoutError("the forward is late")


def _compress_at(address, _key):
    return compress(np.frombuffer(MEMORY[address : address + ROW_BYTES], np.uint8))


def _threads_with(folder, settings, budget, context, *arguments, **options):
    """The folder only serves loads. `tier_run.py` has the schedules with keepers and prefetches."""
    tier = for_rank(folder, context, settings)
    keeper = SimpleNamespace(prefetcher=Prefetcher(context, tier, None))
    with mock.patch("kvledger.worker.transfer.threads.staged.Keeper", return_value=keeper):
        threads = StagedThreads(settings, budget, replace(context, tiers=[tier]), *arguments, **options)
    threads.keepers = threads.save.keepers = ()
    return threads


class Run:
    """Runs at once. `findings` says what went wrong, `seen` what occurred, and `recorder.events` is for TLC."""

    modes = MODES
    row_bytes, batch_rows = ROW_BYTES, 2
    folder_odds = 0.2
    ends_at_a_finding = True

    def __init__(self, seed):
        compiled_loop()  # its first call copies, which would draw from this run's seed
        self.rng = rng = random.Random(seed)
        self.turns = Turns(rng, {module.__file__ for module in MODULES})
        self.mode = rng.choice(self.modes)
        self.direct = self.mode == "direct"
        self.has_folder = not self.direct and rng.random() < self.folder_odds
        self.findings: list[str] = []
        self.seen = Counter([self.mode])
        self.areas, self.closed = [], False
        self._cache = torch.zeros((BLOCKS + 1, 2, KV_BYTES // 2), dtype=torch.uint8)
        self._jobs: dict[int, Job] = {}
        self._released: set[int] = set()
        self._fence = Forward(self.turns)
        with contextlib.ExitStack() as exits:
            logging.disable(logging.CRITICAL)
            exits.callback(logging.disable, logging.NOTSET)
            try:
                self._build(exits)
                self._steps()
            finally:
                self.findings += [f"a thread has crashed: {error!r}" for error in self.turns.crashes]
                self.turns.end()

    def wrong(self, finding):
        if not self.turns.over:
            self.findings.append(finding)

    def read(self, block) -> bytes:
        return ctypes.string_at(self._cache.data_ptr() + block * KV_BYTES, KV_BYTES)

    def _write(self, block, data):
        ctypes.memmove(self._cache.data_ptr() + block * KV_BYTES, data, KV_BYTES)

    # -- the rank ----------------------------------------------------------------

    def _build(self, exits):
        rng, turns = self.rng, self.turns
        self.keys, self.store = self._keys_and_store()
        exits.callback(os.close, self.store.file)
        self._copy_stalls, self._guard_stalls = rng.choice([0, 0.1, 0.3, 0.5]), rng.choice([0, 0.5])
        for patch in self._patches():
            exits.enter_context(patch)
        self.recorder = Silent() if self.direct else Recorder(self, exits)
        if self.has_folder:
            self._add_folder(exits)
        turns.odds_after_lock = self._odds_after_lock
        self.daemon = Daemon(self.store, exits)
        settings, self.shared = self._settings(), None
        client = encrypted(self.store, self.keys, settings, lambda: turns.now)
        if not self.direct and rng.random() < 0.7:
            exits.enter_context(around(shared_memory.SharedMemory, "put", self.daemon.watch))
            memory = EncryptedMemory if self.keys.memory_secrets else shared_memory.SharedMemory
            self.shared = memory(client, self.daemon.connect, "rank")
            exits.callback(self._close_file, self.shared)
            turns.meddle = self.store.churn
        self.rank = BareRank(
            Storage.at_master(settings),
            self.keys,
            client,
            {"layer": self._cache},
            BLOCKS + 1,
            clock=lambda: turns.now,
            record_fence=lambda _: self._fence,
            shared=self.shared,
            load_threads=rng.choice([2, 3]),
        )
        self.side = self.rank.side
        self.areas = [] if self.direct else [self.side.threads.save.staging, self.side.threads.loads[0].staging]
        for area in self.areas:
            area.buffer.zero_()

    def _keys_and_store(self):
        number = CHECKED if self.direct else self.rng.choice([CHECKED, CHECKED, COMPRESSED])
        return KeySpace(namespace="n", format=number), Store(self, number, self.rng.choice([0.01, 0.05, 0.2]))

    def _settings(self):
        return replace(
            SETTINGS,
            transfer_mode="direct" if self.direct else "staged",
            staging_bytes=2 * self.rng.choice([4, ROWS_PER_AREA]) * self.row_bytes,
            max_batch_bytes=self.batch_rows * self.row_bytes,
            transfer_timeout_s=60.0 if self.direct else TRANSFER_TIMEOUT_S,  # direct: nothing may outlast this bound
        )

    def _add_folder(self, exits):
        """Only loads see the folder. `RankTransfers` has no files, so only the bytes of this run are checked."""
        self.folder = DiskTier(self)
        self.recorder.stop()
        exits.enter_context(mock.patch.object(rank_parts, "StagedThreads", partial(_threads_with, self.folder)))

    def _close_file(self, shared):
        """A thread that `Over` has ended has not closed it."""
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/self/fd/{shared._staging_file}").startswith("/memfd:kvledger-staging"):
                os.close(shared._staging_file)

    def _patches(self):
        for name, virtual in self.turns.modules().items():
            yield from (mock.patch.object(module, name, virtual) for module in MODULES if hasattr(module, name))
        span = memory_files.Span(self.store.memory.address, self.store.memory.size, 0)
        yield mock.patch.object(memory_files, "spans_of", {self.store.file: [span]}.get)
        yield mock.patch.object(staging, "memory_available", lambda: 1 << 30)  # noqa: PT008
        yield mock.patch.object(staged_save, "CAREFUL_OBJECTS", 1)
        checked = SimpleNamespace(memmove=self._read_shared)
        yield mock.patch.multiple(shared_memory, PUT_TIMEOUT_S=PUT_TIMEOUT_S, ctypes=checked)
        yield around(staging.StagingArea, "give_back", self._give_back)
        yield around(CopyLoop, "copy", self._slow_copy)
        yield around(CacheLayout, "scatter", self._slow_copy)
        yield around(CacheLayout, "gather", self._slow_copy)
        yield around(CacheLayout, "clear", self._slow_clear)
        yield around(Faults, "record", self._fault)
        yield around(Faults, "raised", self._raised)
        if self.store.compresses:  # these blocks are too small to pack, so zstd makes objects that shrink in their rows
            packer = SimpleNamespace(pack=_compress_at, share=None)
            yield mock.patch.object(rank_parts.RankParts, "_packers", lambda _, layouts, *__: {layouts[0]: packer})
        if self.mode == "as on a GPU":
            yield mock.patch.object(OnePass, "reaches_blocks", False)
            yield mock.patch("kvledger.worker.transfer.load.loads.LONG_COPIES", 1)  # so that a few rows are long
        if self.mode == "without the loop":
            yield mock.patch.object(OnePass, "of", return_value=Unusable("the seed says so"))

    def _odds_after_lock(self):
        """A thread that has just got the guard stalls often, so that the job's other threads and the timeouts pass it."""
        return self._guard_stalls if self.turns.current.number in self.recorder.guards else 0.0

    def _slow_copy(self, real, *arguments, **options):
        """A copy may take longer than its job may live. The store's memory may change right before and after the copy."""
        self.turns.point(self._copy_stalls, longest_s=2 * TRANSFER_TIMEOUT_S)
        self.turns.meddle()
        result = real(*arguments, **options)
        self.turns.watch()
        self.turns.meddle()
        if result is not None and self.rng.random() < self.store.odds / 4:
            raise CopyError
        return result

    def _slow_clear(self, real, blocks):
        for block in blocks:
            self._slow_copy(real, [block])

    # -- checks while the threads run ----------------------------------------------

    def check_call(self):
        if self.turns.current.number in self.recorder.guards:
            self.wrong("a thread calls the store under the guard")

    def _read_shared(self, target, source, size):
        offsets = [target - area.buffer.data_ptr() for area in self.areas]
        (offset,) = (o for o, area in zip(offsets, self.areas, strict=True) if 0 <= o < area.buffer.nbytes)
        if size > (room := self.row_bytes - offset % self.row_bytes):
            self.wrong("a read of shared memory goes beyond its row")
        ctypes.memmove(target, source, min(size, room))

    def _give_back(self, real, slot):
        """After the shutdown nobody takes a slot."""
        if not self.closed and any(0 <= one.row - slot.address < slot.rows.nbytes for one in self.store.moving):
            self.wrong("a slot is given back while a transfer uses it")
        real(slot)

    def _fault(self, real, kind, meaning, **options):
        self.seen[kind] += not self.turns.over
        if not isinstance(error := options.get("error"), Death | None):
            self.wrong(f"{kind}: {error!r}")
        real(kind, meaning, **options)

    def _raised(self, real, operation, error):
        if not isinstance(error, CopyError | FenceTimeoutError | staged_save.NoSlotError):
            self.wrong(f"{operation} has raised {error!r}")
        real(operation, error)

    # -- vLLM ----------------------------------------------------------------------

    def _steps(self):
        rng, turns, side = self.rng, self.turns, self.side
        free, numbers, gpu_until = list(range(1, BLOCKS + 1)), itertools.count(0, 2), 0.0
        resize, hang, shutdown = (
            rng.randrange(2 * BUSY_STEPS) if rng.random() < odds else -1 for odds in (0.7, 0.25, 0.15)
        )
        for step in range(MOST_STEPS):
            jobs = []
            for kind in rng.choices([Kind.LOAD, Kind.LOAD, Kind.STORE], k=rng.randrange(3) * (step < BUSY_STEPS)):
                blocks = tuple(free.pop(0) for _ in range(rng.randint(1, 4)))
                job_id = next(numbers) + (1 if kind is Kind.LOAD else 2)  # RankTrace.tla: loads are odd
                names = tuple(bytes([block]) for block in blocks)
                from_disk = self._store_elsewhere(blocks) if kind is Kind.LOAD else ()
                places = {"from_disk": from_disk, "forms": self._forms(kind, blocks)}
                jobs.append(Job(job_id=job_id, kind=kind, generation=1, block_ids=blocks, hashes=names, **places))
            self._jobs |= {job.job_id: job for job in jobs}
            self._fence = Forward(turns)
            gpu_until = max(gpu_until, turns.now) + (rng.choice([0, 0.05] * 5 + [0.5]) if jobs else 0)
            turns.after(gpu_until - turns.now, lambda fence=self._fence, new=jobs: self._forward(fence, new))
            self.rank.submit(*jobs)
            if step == resize:
                turns.spawn(self.daemon.resize, stalls=False)
            if step == hang:
                self.store.hung_until = turns.now + HANG_S
            if step == shutdown:
                self.closed, self.seen["shutdown"] = True, 1
                self.recorder.stop()
                side.close()
            self._collect()
            is_idle = step >= BUSY_STEPS and not self._jobs and not side.threads.running()
            if is_idle or (self.findings and self.ends_at_a_finding):
                break
            turns.sleep(STEP_S)
        else:
            self.wrong(f"the jobs {sorted(self._jobs)} are never reported")
        if not self.findings:
            turns.sleep(2 * QUARANTINE_S)
            self._collect()
            if self.seen["bad blocks"] and not side.snapshot().faults and not self.closed:
                self.wrong("a load has failed, and no fault was counted")

    def _forms(self, _kind, _blocks):
        """Every object has the rank's own form."""
        return ()

    def _store_elsewhere(self, blocks):
        """Another engine has stored these blocks. Returns the positions that the lookup finds in the folder."""
        from_disk = []
        for position, block in enumerate(blocks):
            self.store.add(block)
            if self.has_folder and self.rng.random() < 0.7:
                self.folder.add(block)
                from_disk.append(position)
        return tuple(from_disk)

    def _forward(self, fence, jobs):
        """The forward fills the blocks of a store. The targets of a load still get the KV of their earlier owner."""
        for job in jobs:
            for block in set(job.block_ids) - self._released:
                self._write(block, kv(block) if job.kind is Kind.STORE else EARLIER_OWNER)
        fence.done = True

    def _collect(self):
        results = self.side.collect()
        for block in sorted(self._released):
            if self.read(block) != LATER_OWNER:
                self.wrong(f"block {block} is written after its job was reported")
        self.seen["abandoned"] += len(results.abandoned)
        for word in results.copied:
            self._release(self._jobs[word.job_id])
        for report in results.reports:
            if (job := self._jobs.pop(report.job_id, None)) is None:
                self.wrong(f"job {report.job_id} is reported twice")
                continue
            self.seen[f"{job.kind.value} {report.result.name}"] += 1
            if job.kind is Kind.LOAD:
                self._check_load(job, report)
            self._release(job)

    def _check_load(self, job, report):
        self.seen["bad blocks"] += len(report.bad)
        for position, block in enumerate(job.block_ids):
            if position not in report.bad and self.read(block) != kv(block):
                self.wrong(f"block {block} counts as loaded, and has wrong bytes")
            if not self.direct and self.read(block) not in (kv(block), EARLIER_OWNER, bytes(KV_BYTES)):
                self.wrong(f"block {block} keeps unchecked bytes")

    def _release(self, job):
        if self._released.issuperset(job.block_ids):
            return
        if self.direct and any(one.block in job.block_ids for one in self.store.moving):
            self.wrong(f"job {job.job_id} is reported while its bytes move")
        self.recorder.emit("Collect", job.job_id)
        for block in job.block_ids:
            self._released.add(block)
            self._write(block, LATER_OWNER)
            if job.kind is Kind.STORE:
                self.recorder.emit("Reuse", block)
