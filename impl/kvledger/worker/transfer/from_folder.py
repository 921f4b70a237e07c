"""A source of loads: the files of the folder.

A read ends when it returns, so no byte moves later and no row needs a quarantine. A read that hangs keeps its rows meanwhile.
"""

import ctypes
import errno
from collections import Counter
from collections.abc import Sequence

from kvledger.disk.folder import Folder
from kvledger.mooncake.codes import Code
from kvledger.observe import metrics
from kvledger.protocol import Result
from kvledger.worker.transfer.context import RankContext
from kvledger.worker.transfer.head_ranges import ranges_into_row, source_bytes
from kvledger.worker.transfer.load_batch import Batch, Sizes, stored_keys
from kvledger.worker.transfer.silence import Silence

OPERATION = "read_file"
"""The label in metrics, and the first word of each fault."""
WRONG_SIZE = 0
"""Stands for the size of an object whose heads lie in a file of the wrong size. No object has this size."""


class FolderSource:
    """`silence` watches only the folder, so a disk that hangs says nothing about the store."""

    def __init__(self, context: RankContext, folder: Folder, silence: Silence) -> None:
        self._context = context
        self._folder = folder
        self._silence = silence

    def read(self, batch: Batch) -> Sizes:
        """Read each file into its row. Positions without a file go to `JobRun.without_file`. A disk error ends the batch."""
        begun, sizes, codes = self._context.clock(), {}, Counter[str]()
        rows = batch.slot.rows.numpy()
        for row, position in enumerate(batch.positions):
            try:
                if batch.group.form.of:
                    sizes[position] = self._read_heads(batch, row)
                else:
                    with self._silence.call(batch.group.object_bytes):
                        sizes[position] = self._folder.read_into(batch.run.keys[position], rows[row].data)
            except FileNotFoundError:
                codes[Code.OBJECT_NOT_FOUND.name] += 1
                batch.run.without_file.add(position)
            except OSError as error:
                codes[_name(error)] += 1
                meaning = f"{error}; the block is computed; check the disk of {self._folder.root} (disk_dir)"
                self._context.faults.record(f"{OPERATION} {_name(error)}", meaning)
                batch.run.outcome.worsen(Result.FAILED)
                break
            else:
                codes["OK"] += 1
        self._count(codes, sum(sizes.values()), self._context.clock() - begun)
        return sizes

    def reject(self, batch: Batch, positions: Sequence[int]) -> None:
        """These files have other bytes than were stored. The objects in the store's memory stay."""
        if not positions:
            return
        meaning = f"a file in {self._folder.root} was changed or cut off; it is deleted, and its block is computed"
        self._context.faults.record(f"{OPERATION} wrong checksum", meaning, count=len(positions))
        batch.run.outcome.worsen(Result.FAILED)
        for key in stored_keys(self._context, batch.run, batch.group, positions):
            try:
                with self._silence.call():
                    self._folder.remove(key)
            except OSError as error:
                meaning = f"{error}; a wrong file stays, and its block is computed each time; delete the file"
                self._context.faults.record(f"remove_file {_name(error)}", meaning)

    def _read_heads(self, batch: Batch, row: int) -> int:
        """Put this rank's heads together from the files of another tensor parallel size."""
        files = {}
        for key, _, width in self._context.sources(batch.run.job, batch.positions[row]):
            size = source_bytes(self._context, batch.group, width)
            with self._silence.call(size):
                files[key] = self._folder.read(key)
            if len(files[key]) != size:
                return WRONG_SIZE
        for key, address, size, offset in ranges_into_row(self._context, batch, row):
            ctypes.memmove(address, files[key][offset : offset + size], size)
        return batch.group.object_bytes

    def _count(self, codes: Counter[str], size: int, seconds: float) -> None:
        meter, rank = self._context.meter, str(self._context.rank)
        meter.observe(metrics.CALL_TIME, seconds, rank, OPERATION)
        meter.add(metrics.BYTES, size, rank, OPERATION)
        for code, count in codes.items():
            meter.add(metrics.OBJECTS, count, rank, OPERATION, code)


def _name(error: OSError) -> str:
    return errno.errorcode.get(error.errno or 0, type(error).__name__)
