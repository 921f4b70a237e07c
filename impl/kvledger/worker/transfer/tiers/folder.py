"""The files of the folder.

A read ends when it returns, so no byte moves later and no row needs a quarantine. A read that hangs keeps its rows meanwhile.
"""

import contextlib
import ctypes
import errno
from collections import Counter, deque
from collections.abc import Sequence

from kvledger.clock import running_time
from kvledger.disk.distance import MOST_IN_FLIGHT, Call
from kvledger.disk.folder import Folder, NewFile
from kvledger.disk.limit import PAGE
from kvledger.health import Health
from kvledger.mooncake.codes import Code
from kvledger.observe import metrics
from kvledger.protocol import Result
from kvledger.worker.transfer.batch import Batch, Sizes, Staged
from kvledger.worker.transfer.head_ranges import ranges_into_row, source_bytes
from kvledger.worker.transfer.objects import ObjectGroup
from kvledger.worker.transfer.tiers.calls import StoreCalls
from kvledger.worker.transfer.tiers.interface import Tier
from kvledger.worker.transfer.tiers.silence import Silence

OPERATION = "read_file"
"""The label in metrics, and the first word of each fault."""
DISK_WRITE = "disk write"
REST_S = 5.0
"""After a failed write. A copy leases its objects in the store, so copies that fail must not follow each other."""
MOST_DAMAGED_JOBS = 256
WRONG_SIZE = 0
"""Stands for the size of an object whose heads lie in a file of the wrong size. No object has this size."""


class FolderTier(Tier):
    """`silence` watches only the folder, so a disk that hangs says nothing about the store."""

    is_settled = True

    def __init__(self, folder: Folder, calls: StoreCalls, silence_timeout_s: float) -> None:
        """The tier counts with the figures of the rank's `calls`, but never calls the store."""
        self.folder = folder
        self.silence = Silence(calls.clock, silence_timeout_s)
        self._objects = calls.objects
        self._faults = calls.faults
        self._meter = calls.meter
        self._clock = calls.clock
        self._health = Health(calls.faults, running_time, pause_s=REST_S)
        self.silence_timeout_s = silence_timeout_s
        self.damaged_jobs: deque[int] = deque(maxlen=MOST_DAMAGED_JOBS)
        """The latest jobs that have read a wrong file."""

    def is_well(self) -> bool:
        return not self._health.rests(DISK_WRITE)

    def failed(self, error: OSError) -> None:
        """A write has failed."""
        self._health.failed(DISK_WRITE)
        meaning = f"disk_dir = {self.folder.root} takes no new blocks ({error}); this costs hits; repair that folder"
        self._faults.record("disk error", meaning)

    def has(self, keys: list[str]) -> list[int]:
        return [int(has_file) for has_file in self.folder.distance.each(self.folder.has, keys)]

    def write(self, objects: Sequence[Staged], *, keep: bool = False, owners: Sequence[str] = ()) -> list[int]:
        """A file that is there stays, and counts as used. A file of another size may be torn, and is replaced."""
        del keep, owners

        def is_there(one: Staged) -> bool:
            return self.folder.size(one.key) == one.size and self.folder.touch(one.key)

        begun, there = self._clock(), self.folder.distance.each(is_there, objects)
        new = [one for one, has_file in zip(objects, there, strict=True) if not has_file]
        if new:
            files = [NewFile(one.key, one.slot.memory(one.row), one.size) for one in new]
            self.folder.write_all(files, durable=not self._objects.checksum.can_prove)
            self._health.worked(DISK_WRITE)
            self._count("write_file", Counter(OK=len(new)), sum(one.size for one in new), begun)
        return [0] * len(objects)

    def remove(self, keys: list[str]) -> None:
        for key in keys:
            try:
                with self.silence.call():
                    self.folder.remove(key)
            except OSError as error:
                meaning = f"{error}; a wrong file stays, and its block is computed each time; delete the file"
                self._faults.record(f"remove_file {_name(error)}", meaning)

    def read(self, batch: Batch) -> Sizes:
        """Read each file into its row. Positions without a file go to `JobRun.without_file`. A disk error ends the batch."""
        begun, sizes, codes = self._clock(), {}, Counter[str]()
        rows, answers = batch.slot.rows.numpy(), dict[int, int | OSError]()

        def read_row(row: int) -> None:
            position = batch.positions[row]
            try:
                if batch.group.form.of:
                    answers[position] = self._read_heads(batch, row)
                else:
                    answers[position] = self.folder.read_into(batch.run.keys[position], rows[row].data)
            except OSError as error:
                answers[position] = error
                if not isinstance(error, FileNotFoundError):
                    raise

        size = self._bytes_read(batch.group)
        with contextlib.suppress(OSError):
            for first in range(0, len(rows), MOST_IN_FLIGHT):
                some = range(len(rows))[first : first + MOST_IN_FLIGHT]
                with self.silence.call(len(some) * size):
                    leading = self._read_leading(batch, some)
                    answers.update(zip(batch.positions[first:], leading, strict=False))
                    self.folder.distance.each(read_row, some[len(leading) :], kind=Call.READ, size=size)
        for position, answer in sorted(answers.items()):
            if isinstance(answer, FileNotFoundError):
                codes[Code.OBJECT_NOT_FOUND.name] += 1
                batch.run.without_file.add(position)
            elif isinstance(answer, OSError):
                codes[_name(answer)] += 1
                meaning = f"{answer}; the block is computed; check the disk of {self.folder.root} (disk_dir)"
                self._faults.record(f"{OPERATION} {_name(answer)}", meaning)
                batch.run.outcome.worsen(Result.FAILED)
            else:
                codes["OK"] += 1
                sizes[position] = answer
        self._count(OPERATION, codes, sum(sizes.values()), begun)
        return sizes

    def _read_leading(self, batch: Batch, rows: range) -> list[int]:
        """The sizes of the files that one call could read. That call cannot tell where an object of whole pages ends."""
        if len(rows) == 1 or batch.group.form.of or batch.group.most_stored_bytes % PAGE == 0:
            return []
        keys = [batch.run.keys[batch.positions[row]] for row in rows]
        return self.folder.read_leading(keys, batch.slot.addresses[rows.start :])

    def reject(self, batch: Batch, positions: Sequence[int]) -> None:
        """These files have other bytes than were stored. The objects in the store's memory stay."""
        if not positions:
            return
        meaning = f"a file in {self.folder.root} was changed or cut off; it is deleted, and its block is computed"
        self._faults.record(f"{OPERATION} wrong checksum", meaning, count=len(positions))
        batch.run.outcome.worsen(Result.FAILED)
        self.damaged_jobs.append(batch.run.job.job_id)
        self.remove(self._objects.stored_keys(batch.run.job, batch.run.keys, batch.group, positions))

    def _bytes_read(self, group: ObjectGroup) -> int:
        """For one block. The file of a smaller tensor parallel size also has the heads of other ranks."""
        return group.object_bytes * (max(1, self._objects.heads.shards // group.form.of) if group.form.of else 1)

    def _read_heads(self, batch: Batch, row: int) -> int:
        """Put this rank's heads together from the files of another tensor parallel size."""
        files = {}
        for key, _, width in self._objects.sources(batch.run.job, batch.positions[row]):
            size = source_bytes(self._objects, batch.group, width)
            files[key] = self.folder.read(key)
            if len(files[key]) != size:
                return WRONG_SIZE
        for key, address, size, offset in ranges_into_row(self._objects, batch, row):
            ctypes.memmove(address, files[key][offset : offset + size], size)
        return batch.group.object_bytes

    def _count(self, operation: str, codes: Counter[str], size: int, begun: float) -> None:
        rank = str(self._objects.rank)
        self._meter.observe(metrics.CALL_TIME, self._clock() - begun, rank, operation)
        self._meter.add(metrics.BYTES, size, rank, operation)
        for code, count in codes.items():
            self._meter.add(metrics.OBJECTS, count, rank, operation, code)


def _name(error: OSError) -> str:
    return errno.errorcode.get(error.errno or 0, type(error).__name__)
