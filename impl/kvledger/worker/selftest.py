"""A rank's self-test at start: one batch goes from the KV cache to the store and back.

The batch uses the registered memory, the address ranges and the trailers of real jobs. It bypasses the ledger and the metrics.
The KV cache must have its final memory, and no job or forward may run meanwhile.
"""

import logging
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np
import torch

from kvledger.errors import StoreError
from kvledger.mooncake.codes import Code, describe, is_final, is_missing, is_no_space
from kvledger.mooncake.selftest import MARK, UNREACHABLE, remedy_for
from kvledger.protocol import Result
from kvledger.runtime.background import LateError, call_within
from kvledger.runtime.clock import running_time
from kvledger.runtime.times import BLOCK_TEST_TIMEOUT_S, DEAD_OWNER_S
from kvledger.settings.config import Settings
from kvledger.worker.fence import record_fence
from kvledger.worker.memory.gpudirect import choose_flush
from kvledger.worker.memory.layout import CacheLayout
from kvledger.worker.memory.staging import Slot, StagingArea
from kvledger.worker.transfer.objects import ObjectGroup
from kvledger.worker.transfer.threads.base import TransferThreads

logger = logging.getLogger(__name__)

GOOD_PUTS = 16
"""After a failed put, so many objects in a row must arrive. Fewer could all miss an unreachable owner by chance."""
PAUSE_S = 1.0
"""Before a failed batch is repeated. Mooncake logs a line for each failed object."""
MOST_BYTES = 8 << 20
STORE_FRACTION = 1 / 64


def batch_bytes(settings: Settings, ranks: int) -> int:
    """How much one rank may put. In a full store, these bytes evict objects."""
    per_rank = settings.segment_bytes // ranks if settings.uses_local_store else settings.rank_segment_bytes
    if not per_rank:  # other processes own the memory, and its size is unknown
        return MOST_BYTES
    return min(MOST_BYTES, int(per_rank * STORE_FRACTION))


def check_round_trip(
    threads: TransferThreads,
    most_bytes: int,
    protocol: str,
    timeout_s: float = BLOCK_TEST_TIMEOUT_S,
    *,
    note: Callable[[Result], None] = lambda _: None,
) -> int:
    """Save, load and compare about `most_bytes`, and at least one block of each cache group. Restores the blocks.

    Returns how many blocks came back. A store may refuse or evict the objects, and the GPU may have no memory for a copy.
    Both cost only hits, so the rank starts. `note` hears if the store has refused a group's puts, or if some of them have failed.
    Each group has `timeout_s`, because each group repeats its puts while an owner is unreachable.

    Raises:
        StoreError: a transfer failed, took too long, or changed bytes. Bytes may still move, so the rank must not start.
    """
    context = threads.save.context
    if context.objects.device.type not in ("cpu", "cuda"):
        logger.warning(
            "kvledger rank %d: no self-test on %s; if staged transfers fail there, set transfer_mode to 'direct', "
            "which stores plain KV, and so with your own master also needs store_secret = 'off'",
            context.objects.rank,
            context.objects.device,
        )
        return 0
    fence = record_fence(context.objects.device)
    fence.wait(context.fence_timeout_s)  # vLLM may still be filling the new cache on its own stream
    layouts = context.objects.layouts.values()
    blocks = 0
    for layout in layouts:
        deadline = running_time() + timeout_s
        try:
            blocks += _RoundTrip(threads, layout, protocol, deadline, note).run(most_bytes // len(layouts))
        except RuntimeError as error:
            if not _is_out_of_memory(error):
                raise
            logger.warning(
                "kvledger rank %d: the GPU has no memory for the self-test, so transfers are untested; if they fail too, "
                "lower --gpu-memory-utilization",
                context.objects.rank,
            )
    return blocks


@contextmanager
def _slot(area: StagingArea, most: int) -> Iterator[Slot]:
    slot = area.take(min(most, area.batch_objects), 0.0, alone=True)
    if slot is None:
        raise StoreError("self-test (staging)", None, "no staging memory is free; run the self-test before any job")
    try:
        yield slot
    finally:
        area.give_back(slot)


class _RoundTrip:
    """The test of one cache group. Row i of every tensor and slot belongs to block `_blocks[i]` and key `_keys[i]`."""

    def __init__(
        self,
        threads: TransferThreads,
        layout: CacheLayout,
        protocol: str,
        deadline: float,
        note: Callable[[Result], None],
    ) -> None:
        self._note = note
        self._threads = threads
        self._context = threads.save.context
        self._direct = threads.loads[0].touches_blocks
        self._layout = layout
        self._group = ObjectGroup((), layout, self._context.objects.checksum)
        self._protocol = protocol
        self._deadline = deadline
        self._blocks: list[int] = []
        self._keys: list[str] = []

    def run(self, most_bytes: int) -> int:
        layout = self._layout
        most = min(layout.num_blocks, max(1, most_bytes // layout.object_bytes))
        with _slot(self._threads.save.staging, most) as out, _slot(self._threads.loads[0].staging, most) as back:
            count = min(len(out.rows), len(back.rows))
            # Mooncake registers large memory in pieces, so the blocks are spread over the whole pool.
            self._blocks = [layout.num_blocks - 1 - i * layout.num_blocks // count for i in range(count)]
            self._choose_keys()
            before = self._read_blocks()
            try:
                return self._save_and_load(out, back)
            finally:
                self._restore(before)
                self._remove()

    def _restore(self, before: torch.Tensor) -> None:
        try:
            self._layout.scatter(self._blocks, before)
        except RuntimeError as error:
            if not _is_out_of_memory(error):
                raise
            # The pattern must not stay: it has NaNs, and some kernels read the unused rest of a block.
            self._layout.clear(self._blocks)

    def _choose_keys(self) -> None:
        prefix = f"{self._context.objects.key_space.prefix()}{MARK}{secrets.token_hex(8)}"
        self._keys = [f"{prefix}{block:08x}" for block in self._blocks]

    def _save_and_load(self, out: Slot, back: Slot) -> int:
        # A new cache holds only zeros, so a transfer that moves nothing would pass without a pattern.
        shape = (len(self._blocks), self._layout.object_bytes)
        pattern = np.random.default_rng().integers(0, 256, shape, dtype=np.uint8)
        self._layout.scatter(self._blocks, torch.from_numpy(pattern))
        stored = self._store(out)
        self._layout.scatter(self._blocks, torch.from_numpy(~pattern))
        loaded = self._load(back, stored)
        read = self._read_blocks().numpy()
        bad_trailers = self._group.checksum.wrong(self._objects(back), self._keys)
        if wrong := [row for row in loaded if row in bad_trailers or not np.array_equal(read[row], pattern[row])]:
            raise self._failure("compare", None, f"{len(wrong)} blocks came back changed; do not use this store")
        if not loaded:
            logger.warning(
                "kvledger rank %d: the store kept no block of the self-test, so transfers are untested; is the store full?",
                self._context.objects.rank,
            )
        return len(loaded)

    def _store(self, slot: Slot) -> list[int]:
        """Returns the rows that the store took. A refusal is no reason to repeat: each refusal makes the master evict."""
        if not self._direct:
            self._layout.gather(self._blocks, self._objects(slot)[:, : self._layout.object_bytes])
        codes, retry_until = self._put(slot), running_time() + DEAD_OWNER_S
        # The master hands out the memory of a dead owner for some seconds, and that of an unreachable owner for ever.
        owed, reached = GOOD_PUTS if Code.TRANSFER_FAIL in codes else 0, 0 in codes
        while owed > 0 and running_time() < retry_until:
            if Code.TRANSFER_FAIL in codes:
                time.sleep(PAUSE_S)
            self._remove()
            self._choose_keys()
            codes = self._put(slot)
            owed, reached = GOOD_PUTS if Code.TRANSFER_FAIL in codes else owed - len(codes), reached or 0 in codes
        if owed > 0 and not reached:
            raise self._failure("put", Code.TRANSFER_FAIL, remedy_for(Code.TRANSFER_FAIL))
        if owed > 0:
            logger.warning(
                "kvledger rank %d: the self-test reaches only some memory owners, so most saves will fail; %s",
                self._context.objects.rank,
                UNREACHABLE,
            )
            self._note(Result.FAILED)
        elif all(map(is_no_space, codes)):
            self._note(Result.REFUSED)
        return [row for row, code in enumerate(codes) if code == 0]

    def _put(self, slot: Slot) -> list[int]:
        self._group.checksum.write(self._objects(slot), self._keys)
        codes = list(
            self._move("put", self._context.store.calls.client.put, slot, list(range(len(self._keys)))).values()
        )
        for code in codes:
            if code not in (0, Code.TRANSFER_FAIL) and not is_no_space(code):
                raise self._failure("put", code, remedy_for(code))
        return codes

    def _load(self, slot: Slot, rows: list[int]) -> list[int]:
        """Returns the rows that arrived."""
        codes = self._move("get", self._context.store.calls.client.get, slot, rows)
        for code in codes.values():
            if code != self._group.object_bytes and not _is_evicted(code):
                raise self._failure("get", code if code < 0 else None, remedy_for(code))
        if self._direct:
            flush = choose_flush(self._layout.device, self._protocol)
            flush()
        else:
            self._layout.scatter(self._blocks, self._objects(slot)[:, : self._layout.object_bytes])
        return [row for row, code in codes.items() if code > 0]

    def _remove(self) -> None:
        """A failure is only logged: it must not hide an earlier error, and the master evicts the objects some day."""
        try:
            codes = self._call("remove", lambda: self._context.store.calls.client.remove(self._keys))
            problems = [describe(code) for code in codes if code not in (0, Code.OBJECT_NOT_FOUND)]
        except StoreError as error:
            problems = [str(error)]
        if problems:
            logger.warning("kvledger: objects of the self-test stay in the store: %s", problems[0])

    def _move(self, step: str, operation: Callable[..., list[int]], slot: Slot, rows: list[int]) -> dict[int, int]:
        """Put or get these rows in one call. Returns the answer for each row."""
        if self._direct:
            pointers, sizes = self._group.segments(self._blocks, slot)
        else:
            pointers = [slot.pointer(row) for row in range(len(self._blocks))]
            sizes = [[self._group.object_bytes]] * len(pointers)
        arguments = [[column[row] for row in rows] for column in (self._keys, pointers, sizes)]
        return dict(zip(rows, self._call(step, lambda: operation(*arguments)), strict=True))

    def _call(self, step: str, call: Callable[[], list[int]]) -> list[int]:
        """Call the store in another thread, because a call may never return. That thread keeps the memory alive."""

        def holding_memory(_owner: "_RoundTrip" = self) -> list[int]:
            return call()  # `call` has only addresses

        try:  # after a timeout, `remove` still gets a second
            return call_within("kvledger-selftest", holding_memory, max(1.0, self._deadline - running_time()))
        except LateError:
            raise self._failure(step, None, f"no answer in time; {UNREACHABLE}") from None
        except Exception as error:
            raise self._failure(step, None, f"{error!r:.300}; {UNREACHABLE}") from error

    def _objects(self, slot: Slot) -> torch.Tensor:
        return slot.rows[: len(self._blocks), : self._group.object_bytes]

    def _read_blocks(self) -> torch.Tensor:
        rows = torch.empty((len(self._blocks), self._layout.object_bytes), dtype=torch.uint8, device="cpu")
        self._layout.gather(self._blocks, rows)
        return rows

    def _failure(self, step: str, code: int | None, remedy: str) -> StoreError:
        batch = f"rank {self._context.objects.rank}, {len(self._blocks)} blocks of {self._layout.object_bytes} bytes"
        advice = ". If `kvledger doctor` passes, set transfer_mode to 'staged'" if self._direct else ""
        return StoreError(f"self-test ({step})", code, f"{batch}: {remedy}{advice}")


def _is_out_of_memory(error: RuntimeError) -> bool:
    """TorchScript turns PyTorch's OutOfMemoryError into a plain RuntimeError, so only the text tells."""
    return "out of memory" in str(error)


def _is_evicted(code: int) -> bool:
    """Whether a get failed only because the object has left the store's memory, or may have."""
    gone = is_missing(code) or is_no_space(code) or code in (Code.LEASE_EXPIRED, Code.INVALID_REPLICA)
    return gone and is_final(code)
