"""Object format 6: an object of format 2 whose bf16 values are packed without loss (`pack_loop.py`).

A packed object has a header, the packed bytes of each part, and zeros. The header says where each part ends, and has the trailer
of format 2. Its sums are those of the plain bytes, so they also cover this code. An object that would not shrink is stored as
it is, and is known by its full size.

The zeros fill the room that Mooncake gives to the encrypted object anyway. An exact size would identify a prompt.
"""

import ctypes
import functools
import platform
import struct
from typing import NamedTuple

import numpy as np

from kvledger.cipher import Shape
from kvledger.mooncake.allocator import allocated_bytes
from kvledger.runtime.compiled import Compiled
from kvledger.runtime.scratch import MEMORY, Row, Scratch, copy
from kvledger.worker.memory.checksum import ENTRY_BYTES
from kvledger.worker.memory.copy_loop import MALFORMED, Numbers, Runs, Unpacking, Unusable, compiled_loop
from kvledger.worker.memory.pack_loop import (
    GROUP_BYTES,
    MOST_RUN_BYTES,
    OVERREAD_BYTES,
    RUN_BYTES,
    Instructions,
    pack_runs,
    unpack_run,
)

MAGIC = b"kvl6"
_START = struct.Struct("<4sII")
"""The magic, the number of parts, and the plain bytes of each part."""
_END_BYTES = 4
RECENT_OBJECTS = 32
SLOW_BIT_MOVES = ("bdver4", "znver1", "znver2")
"""These processors have BMI2, but take hundreds of cycles for the two instructions that the loops would use."""

_packed = Scratch()


def instructions_here() -> Instructions:
    """Those that this processor has, and runs fast."""
    try:
        from llvmlite import binding as llvm
    except (ImportError, OSError):  # the ranks say so when they compile the copy loop
        return Instructions()
    features = llvm.get_host_cpu_features() if platform.machine() == "x86_64" else {}
    has_bmi2 = features.get("bmi2", False) and llvm.get_host_cpu_name() not in SLOW_BIT_MOVES
    return Instructions(avx2=features.get("avx2", False), bmi2=has_bmi2)


def has_fast_path() -> bool:
    """Whether this processor is known to pack fast enough. Any other only unpacks."""
    return instructions_here().avx2


def can_pack(size: int) -> bool:
    """Whether this process would pack a part of this size."""
    return size % GROUP_BYTES == 0 and has_fast_path()


class Header(NamedTuple):
    """The header of the packed objects that have so many parts, each of `part_bytes` plain bytes."""

    parts: int
    part_bytes: int

    @classmethod
    def in_object(cls, stored: Row) -> "Header | None":
        """For readers that do not know the model. None if these bytes are no packed object."""
        magic, parts, part_bytes = _START.unpack_from(stored[: _START.size].tobytes().ljust(_START.size))
        header = cls(parts, part_bytes)
        is_possible = parts * part_bytes < 2 * len(stored) and len(stored) in header.stored_sizes
        return header if magic == MAGIC and is_possible else None

    @property
    def start(self) -> bytes:
        return _START.pack(MAGIC, self.parts, self.part_bytes)

    @property
    def trailer_at(self) -> int:
        return _START.size + _END_BYTES * self.parts

    @property
    def size(self) -> int:
        return self.trailer_at + ENTRY_BYTES * self.parts

    @property
    def stored_sizes(self) -> range:
        """The sizes that a packed object can have. There are none unless a part consists of whole groups."""
        plain = self.parts * (self.part_bytes + ENTRY_BYTES)
        return range(self.size + OVERREAD_BYTES, 0 if self.part_bytes % GROUP_BYTES else plain)

    def begins(self, stored: memoryview) -> bool:
        """Whether these bytes begin as such a header does."""
        return stored[: _START.size] == self.start

    def parse(self, headers: bytes, sizes: Numbers) -> tuple[Numbers, Numbers, Row]:
        """Where the parts begin, their packed sizes, and the trailers. `sizes` has the whole size of each header's object.

        All parts of an object whose header is wrong have the size MALFORMED. The other parts lie within their objects.
        """
        rows = np.frombuffer(headers, np.uint8).reshape(len(sizes), self.size)
        bounds = rows[:, _START.size - _END_BYTES : self.trailer_at].view("<u4").astype(np.int64)
        bounds[:, 0] = self.size
        packed = bounds[:, 1:] - bounds[:, :-1]
        is_right = (rows[:, : _START.size] == np.frombuffer(self.start, np.uint8)).all(axis=1)
        is_right &= (packed > 0).all(axis=1) & (bounds[:, -1] + OVERREAD_BYTES <= sizes)
        packed[~is_right] = MALFORMED
        return bounds[:, :-1], packed, rows[:, self.trailer_at :]


class PackLoops:
    """The compiled loops. Several threads may use them at once."""

    def __init__(self, instructions: Instructions, cpu_features: str | None = None) -> None:
        self.pack = Compiled(str(pack_runs(instructions)), "pack_runs", 5, cpu_features, optimize=True)
        self.unpack = Compiled(str(unpack_run(instructions)), "unpack_run", 4, cpu_features, optimize=True)

    def pass_round_trip(self) -> bool:
        """Packs and unpacks usual values with outliers, and noise. An encrypted object has no sum that would show a fault."""
        rng = np.random.default_rng(6)
        values = (rng.standard_normal(2 * RUN_BYTES, np.float32).view("<u4") >> 16).astype("<u2")
        values[::97], values[: RUN_BYTES // 2] = 0, rng.integers(0, 1 << 16, RUN_BYTES // 2)
        offsets = np.arange(0, values.nbytes + RUN_BYTES, GROUP_BYTES)
        packed, back = np.zeros(2 * values.nbytes, np.uint8), np.zeros_like(values)
        at, groups = packed.ctypes.data, values.nbytes // GROUP_BYTES
        end = self.pack(values.ctypes.data, offsets.ctypes.data, groups, at, at + values.nbytes)
        for run in back.reshape(-1, RUN_BYTES // 2):
            at = at and self.unpack(at, end, RUN_BYTES, run.ctypes.data)
        return at == end and np.array_equal(values, back)


@functools.cache
def pack_loops() -> PackLoops | Unusable:
    """The loops of this process, if they compile here and give back what they have packed."""
    if isinstance(loop := compiled_loop(), Unusable):
        return loop
    try:
        loops = PackLoops(instructions_here())
        return loops if loops.pass_round_trip() else Unusable("unpacking changes the values here; report this")
    except Exception as error:  # noqa: BLE001 - plain objects only take more room
        return Unusable(f"llvmlite cannot compile the loops here: {error!r:.200}")


class CannotUnpackError(RuntimeError):
    """This process cannot read a packed object. The object itself may be right."""

    def __init__(self, why: str) -> None:
        super().__init__(f"a packed object cannot be read, because {why}; set compression to 'off' on all engines")


def unpacking(sizes: Numbers) -> Unpacking:
    """What the copy loop needs for parts of these packed sizes. Raises CannotUnpackError."""
    if isinstance(loops := pack_loops(), Unusable):
        raise CannotUnpackError(loops.why)
    return Unpacking(loops.unpack.address, sizes)


class Packer:
    """Packs the objects of one layout, in which `runs` has the bytes of each part. Thread-safe."""

    def __init__(self, loops: PackLoops, runs: Runs, offsets: Numbers) -> None:
        parts, count, run_bytes = runs.shape
        self._pack = loops.pack
        self._header = Header(parts, count * run_bytes)
        self._offsets = np.concatenate([offsets, offsets[-1:].repeat(RUN_BYTES // GROUP_BYTES)])  # for prefetches
        self._groups = len(offsets) // parts
        self._tables = [self._offsets[part * self._groups :].ctypes.data for part in range(parts)]
        self._ends = struct.Struct(f"<{parts}I")
        self.share: float | None = None
        """The stored size of recent objects, as a share of their plain size."""

    @classmethod
    def of(cls, runs: Runs, loops: PackLoops | None = None) -> "Packer | Unusable":
        """Without `loops`, only a processor with a fast path gets a packer."""
        _, count, run_bytes = runs.shape
        step = min(run_bytes, GROUP_BYTES)
        pieces = runs.table[..., :1] + np.arange(0, run_bytes, step)
        if count * run_bytes % GROUP_BYTES or (np.diff(pieces.reshape(-1, GROUP_BYTES // step)) != step).any():
            return Unusable(f"a head's bytes are no multiple of {GROUP_BYTES}")
        if loops is None and not has_fast_path():
            return Unusable("this processor lacks AVX2")
        found = loops or pack_loops()
        return found if isinstance(found, Unusable) else cls(found, runs, pieces.ravel()[:: GROUP_BYTES // step])

    def pack(self, address: int, key: str) -> int:
        """Pack the object of format 2 at this address, in place. Returns its stored size."""
        size = self._pack_in_place(address, key)
        share = size / self._header.stored_sizes.stop
        self.share = share if self.share is None else self.share + (share - self.share) / RECENT_OBJECTS
        return size

    def _pack_in_place(self, address: int, key: str) -> int:
        header, ends = self._header, []
        kv_bytes, plain_bytes = header.parts * header.part_bytes, header.stored_sizes.stop
        begin = _packed.of(plain_bytes + header.size + MOST_RUN_BYTES)[0]
        end = begin + header.size
        for table in self._tables:
            if not (end := self._pack(address, table, self._groups, end, begin + plain_bytes)):
                return plain_bytes
            ends.append(end - begin)
        size = padded_size(key, ends[-1] + OVERREAD_BYTES)
        if size >= plain_bytes:
            return plain_bytes
        trailer = MEMORY[address + kv_bytes : address + plain_bytes]
        MEMORY[begin : begin + header.size] = header.start + self._ends.pack(*ends) + trailer
        copy(address, begin, ends[-1])
        ctypes.memset(address + ends[-1], 0, size - ends[-1])
        return size


def padded_size(key: str, size: int) -> int:
    """The largest content whose encrypted object takes the same room in the store as that of `size` bytes."""
    room = allocated_bytes(Shape.of(key, size).stored_bytes)
    return max(size, 2 * room - Shape.of(key, room).stored_bytes)


def plain_object(stored: Row) -> Row | None:
    """The object of format 2, with its parts one after the other. None if these bytes are no packed object.

    Raises:
        CannotUnpackError: llvmlite does not work here.
    """
    if (header := Header.in_object(stored)) is None:
        return None
    begins, sizes, trailers = header.parse(stored[: header.size].tobytes(), np.array([len(stored)]))
    packed, loop = unpacking(sizes), compiled_loop()
    if isinstance(loop, Unusable):
        raise CannotUnpackError(loop.why)
    kv = np.empty((header.parts, header.part_bytes), np.uint8)
    runs = Runs(np.arange(0, kv.size, GROUP_BYTES).reshape(header.parts, -1), 1, GROUP_BYTES)
    target, seeds = np.array([[kv.ctypes.data]]), np.zeros(sizes.shape, np.uint64)
    loop.copy(runs, stored.ctypes.data + begins, runs, target, seeds, sums=False, packed=packed)
    return None if (sizes == MALFORMED).any() else np.append(kv, trailers)
