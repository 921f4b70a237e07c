"""Registered staging memory of a rank's saves or loads: transfers touch it, never a KV block.

Rows whose transfer ended indeterminate stay out of use until the quarantine bound has passed: a late put may still read
them, a late get may still write them. The transfers that run at once take about half of the rows that are not in quarantine.
So transfers that hang leave rows for healthy memory owners, and a store that keeps failing leaves ever smaller batches instead of
none.
"""

import contextlib
import logging
import math
import mmap
import threading
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from kvledger.errors import ConfigError
from kvledger.mooncake.host.memory import memory_available
from kvledger.runtime.clock import running_time
from kvledger.worker.memory.copy_loop import ALIGNMENT

logger = logging.getLogger(__name__)


class Motion:
    """Counts the calls that may still move bytes of a slot. In a direct transfer, this also covers the slot's KV blocks."""

    def __init__(self) -> None:
        self._calls = 0

    def begin(self) -> None:
        self._calls += 1

    def end(self) -> None:
        """The call has said that its bytes have stopped."""
        self._calls -= 1

    @property
    def goes_on(self) -> bool:
        return self._calls > 0


@dataclass(frozen=True, slots=True)
class Slot:
    """Rows of one transfer, from row `first` on: one object each, `pitch` bytes apart, at `address`."""

    first: int
    address: int
    rows: torch.Tensor
    pitch: int
    motion: Motion = field(default_factory=Motion)

    @property
    def addresses(self) -> range:
        """Where each row begins."""
        return range(self.address, self.address + self.rows.shape[0] * self.pitch, self.pitch)

    def some(self, rows: Sequence[int]) -> torch.Tensor:
        """These rows; all of them are not copied."""
        return self.rows if len(rows) == self.rows.shape[0] else self.rows[list(rows)]

    def subslot(self, first: int, count: int) -> "Slot":
        """Some of the rows. Only the whole slot is given back."""
        if (first, count) == (0, self.rows.shape[0]):
            return self
        rows = self.rows[first : first + count]
        return Slot(self.first + first, self.address + first * self.pitch, rows, self.pitch, self.motion)

    def memory(self, row: int) -> memoryview:
        """The whole of one row, for the calls of the operating system."""
        return memoryview(self.rows[row].numpy())

    def pointer(self, row: int) -> list[int]:
        """The one address where an object lies, as the store's client takes it."""
        return [self.address + row * self.pitch]


class StagingArea:
    """One host buffer (page-locked beside CUDA), a row per object. Thread-safe."""

    def __init__(
        self,
        *,
        total_bytes: int,
        batch_bytes: int,
        object_bytes: int,
        trailer_bytes: int = 0,
        pin_memory: bool,
        quarantine_s: float,
        clock: Callable[[], float] = running_time,
        allocate_shared: Callable[[int], Any] | None = None,
        threads: int = 1,
        page_aligned: bool = False,
    ) -> None:
        """`allocate_shared` gives memory that the local store can read, as a buffer, or None. `threads` take rows at once.

        With `page_aligned` each row is whole pages, so that files can be read and written past the page cache.
        """
        self._threads = threads
        self.batch_objects = batch_bytes // object_bytes
        if min(batch_bytes, total_bytes) < object_bytes:
            raise ConfigError(
                field="max_batch_bytes",
                value=batch_bytes,
                remedy=f"one KV block of this rank takes {object_bytes} bytes; raise max_batch_bytes "
                f"(and staging_bytes, of which a thread has {total_bytes}) so that at least one fits",
            )
        pitch = object_bytes + trailer_bytes  # settings that just fit the KV of one block are enough
        pitch += -pitch % (mmap.PAGESIZE if page_aligned else ALIGNMENT)
        self._count = max(1, total_bytes // pitch)
        # The threads are outside that mode, and could not write an inference tensor.
        with torch.inference_mode(mode=False):
            self.buffer = self._allocate(self._count * pitch, pin_memory, allocate_shared)
            self._rows = self.buffer.view(self._count, pitch)
        self._held: dict[int, tuple[int, float]] = {}  # first row -> row after the last, and when they are free again
        self._quarantine_s = quarantine_s
        self._clock = clock
        self._changed = threading.Condition()
        self._waited_in_vain = False
        self._closed = False

    def _allocate(self, size: int, pin_memory: bool, allocate_shared: Callable[[int], Any] | None) -> torch.Tensor:
        """The memory holds only zeros, because peers can read registered memory."""
        if size > (available := memory_available()):
            raise ConfigError("staging_bytes", 2 * size, f"this host has only {available} bytes left; use less")
        try:
            shared = allocate_shared(size) if allocate_shared is not None else None
            buffer = torch.frombuffer(_new_pages(size) if shared is None else shared, dtype=torch.uint8)
            # PyTorch's own page-locked memory is the last choice, because PyTorch rounds its size up to a power of two.
            if not pin_memory or _page_lock(buffer, self):
                return buffer
        except (RuntimeError, MemoryError, OSError) as error:
            raise ConfigError("staging_bytes", 2 * size, "this host cannot allocate so much; use less") from error
        try:
            own = torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=True).zero_()
        except RuntimeError as error:  # page-locking also takes memory on the GPU, which may be full
            _take_cuda_error()
            logger.warning("kvledger: copies are slower, because staging memory cannot be page-locked (%.200s)", error)
            return buffer
        logger.info("kvledger: PyTorch has allocated the staging memory instead, so puts use TCP")
        return own

    def __len__(self) -> int:
        return self._count

    def take(self, most: int, timeout_s: float, *, alone: bool = False, may_hang: bool = True) -> Slot | None:
        """Rows for one transfer of `most` objects or fewer: as many as there are now, but not none.

        None if none comes free within `timeout_s`, and at once if all are in quarantine or the area is closed, or if somebody
        has waited in vain since a row came free: who waits here may hold KV blocks, and the store is not answering.
        `alone`: no other transfer runs, as in the self-test. Only a transfer that `may_hang` leaves rows to the others.
        """
        threads = 1 if alone else self._threads
        with self._changed:
            deadline = running_time() + (0.0 if self._waited_in_vain else timeout_s)
            while not self._closed:
                stretches, usable = self._free()
                # Of the free rows, because the rows of a call that hangs are not in quarantine yet.
                share = usable if threads == 1 else sum(map(len, stretches))
                count = min(most, max(map(len, stretches)))
                if may_hang:
                    count = min(count, -(-share // (threads + 1)))
                if count:  # the first rows that fit were used last, so the processor's cache may still have them
                    return self._take(next(one.start for one in stretches if len(one) >= count), count)
                left = deadline - running_time()
                if left <= 0 or not usable:
                    self._waited_in_vain = True
                    return None
                self._changed.wait(left)
            return None

    def take_spare(self, most: int) -> Slot | None:
        """Rows for work in the background: at most an eighth of all, and half of all rows stay free. Never waits."""
        with self._changed:
            stretches, _ = self._free()
            reserve = min(self._count - 1, math.ceil(self._count / 2))
            spare = sum(map(len, stretches)) - reserve
            if spare <= 0:
                return None
            last = max(reversed(stretches), key=len)
            count = min(most, spare, len(last), max(1, self._count // 8))
            return self._take(last.stop - count, count)

    def _free(self) -> tuple[list[range], int]:
        """The free stretches, and how many rows are not in quarantine."""
        now = self._clock()
        self._held = {first: held for first, held in self._held.items() if held[1] > now}
        usable = self._count - sum(end - first for first, (end, until) in self._held.items() if until < math.inf)
        stretches, start = [], 0
        for first, (end, _) in [*sorted(self._held.items()), (self._count, (self._count, now))]:
            stretches.append(range(start, first))
            start = end
        return stretches, usable

    def quarantined(self) -> int:
        """Rows that nobody gets because bytes may still move there."""
        with self._changed:
            return self._count - self._free()[1]

    def _take(self, first: int, count: int) -> Slot:
        self._held[first] = (first + count, math.inf)
        rows = self._rows[first : first + count]
        return Slot(first, rows.data_ptr(), rows, self._rows.shape[1])

    def release(self, slot: Slot) -> None:
        """The caller is done with the slot."""
        if slot.motion.goes_on:
            self.quarantine(slot)
        else:
            self.give_back(slot)

    def give_back(self, slot: Slot) -> None:
        """The slot's transfer is over."""
        with self._changed:
            del self._held[slot.first]
            self._waited_in_vain = False
            self._changed.notify_all()

    def quarantine(self, slot: Slot) -> None:
        """The slot's transfer may still move bytes."""
        with self._changed:
            self._held[slot.first] = (slot.first + len(slot.rows), self._clock() + self._quarantine_s)
            self._changed.notify_all()

    def register(self, register: Callable[[int, int], None]) -> None:
        """Register the whole buffer with the store client, once."""
        register(self.buffer.data_ptr(), self.buffer.nbytes)

    def close(self) -> None:
        """Nobody gets rows any more, and whoever waits for some hears of it."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()


def _new_pages(size: int) -> mmap.mmap:
    """Memory that takes no room until it is written. The kernel pins each page for a direct read, so huge pages save time."""
    memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    with contextlib.suppress(OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def _page_lock(buffer: torch.Tensor, owner: object) -> bool:
    """Page-lock memory that PyTorch has not allocated, for as long as `owner` lives. False if CUDA refuses."""
    runtime = torch.cuda.cudart()
    if code := int(runtime.cudaHostRegister(buffer.data_ptr(), buffer.nbytes, 0)):
        _take_cuda_error()
        logger.info("kvledger: CUDA cannot page-lock staging memory (error %d)", code)
        return False
    weakref.finalize(owner, _unlock, buffer, torch.cuda.current_device()).atexit = False
    return True


def _unlock(buffer: torch.Tensor, device: int) -> None:
    """The garbage collector may call this in a thread that has chosen no device."""
    with torch.cuda.device(device):
        torch.cuda.cudart().cudaHostUnregister(buffer.data_ptr())


def _take_cuda_error() -> None:
    with contextlib.suppress(RuntimeError):
        torch.zeros(1, device="cuda")  # CUDA reports the error once more, with the next kernel
