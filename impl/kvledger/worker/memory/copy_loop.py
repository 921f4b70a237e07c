"""A loop that copies bytes and takes their XXH3-64 checksum in the same pass.

The loop reads 64 bytes (a *stripe*) into registers, writes the registers to the target, and adds the same registers to the sum.
So the sum is of the very bytes that arrive, whatever another process does to the source meanwhile. And the sum costs no time,
because the processor waits for memory anyway.

A packed part is unpacked on its way, 4 KiB at a time (`pack_loop.py`). Its sum is that of the plain bytes.

A call releases the GIL (`compiled.py`). The steps and numbers are those of the XXH3 specification
for inputs above 240 bytes: https://github.com/Cyan4973/xxHash/blob/dev/doc/xxhash_spec.md
"""

import functools
import operator
import platform
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from string import Template
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_64_intdigest as xxh3

from kvledger.runtime.compiled import Compiled

Numbers = NDArray[np.int64]
Sums = NDArray[np.uint64]

STRIPE = 64
ALIGNMENT = 16
"""Of each address that the loop writes to. Writes that bypass the processor's cache need it."""
SHORTEST_SUM = 256
"""XXH3 has other steps for inputs of up to 240 bytes."""
PREFETCH_BYTES = 2048
"""The loop asks for its source so far ahead. The processor cannot guess where the next run begins."""
UNPACKED_BYTES = 4096
"""So many plain bytes come from one call of `Unpacking.function`."""
PLAIN, MALFORMED = 0, -1
"""In place of a part's packed size."""

_SECRET = bytes.fromhex(
    "b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671fcb79e64eccc0e578825ad07dccff7221"
    "b8084674f743248ee03590e6813a264c3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8"
    "a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364eac5ac8334d3ebc3c581a0fffa1363eb"
    "170ddd51b7f0da49d316552629d4689e2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e"
)
_P32 = (0x9E3779B1, 0x85EBCA77, 0xC2B2AE3D)
_P64 = (0x9E3779B185EBCA87, 0xC2B2AE3D27D4EB4F, 0x165667B19E3779F9, 0x85EBCA77C2B2AE63, 0x27D4EB2F165667C5)

# For readers who are new to LLVM: each %name is assigned once. `phi` is a loop variable, and lists its value for each label
# from which the code can come. `<8 x i64>` is a vector of eight numbers. `getelementptr T, ptr %p, i64 %n` is the address of the
# n-th T after %p.
_SOURCE = Template("""
; A Run is one row of `Runs.table`. Its bytes lie at the address offset + base * scale.
%Run = type {i64, i64, i64}

define void @copy_all(i64 %sums_wanted, i64 %parts, i64 %runs, i64 %run_bytes, ptr %seeds, ptr %sums,
                      ptr %source_table, ptr %source_bases, ptr %target_table, ptr %target_bases,
                      ptr %unpack, ptr %packed_sizes) {
start:
  br label %each
each:  ; Sum number n belongs to the part n % parts of its object.
  %n = phi i64 [0, %start], [%n.next, %each]
  %part = urem i64 %n, %parts
  %first = mul i64 %part, %runs
  %sources = getelementptr %Run, ptr %source_table, i64 %first
  %targets = getelementptr %Run, ptr %target_table, i64 %first
  %source_base = call i64 @item(ptr %source_bases, i64 %n)
  %target_base = call i64 @item(ptr %target_bases, i64 %n)
  %seed = call i64 @item(ptr %seeds, i64 %n)
  %packed.at = getelementptr i64, ptr %packed_sizes, i64 %n
  %sum = call i64 @copy_part(i64 %runs, i64 %run_bytes, i64 %seed,
                             ptr %sources, i64 %source_base, ptr %targets, i64 %target_base, ptr %unpack, ptr %packed.at)
  %sum.at = getelementptr i64, ptr %sums, i64 %n
  store i64 %sum, ptr %sum.at
  %n.next = add i64 %n, 1
  %more = icmp ult i64 %n.next, %sums_wanted
  br i1 %more, label %each, label %done
done:  ; Other threads must see the writes before they hear that the copy is over.
  $fence
  ret void
}

define internal i64 @item(ptr %numbers, i64 %n) {
  %at = getelementptr i64, ptr %numbers, i64 %n
  %number = load i64, ptr %at
  ret i64 %number
}

define internal i64 @copy_part(i64 %runs, i64 %run_bytes, i64 %seed,
                               ptr %sources, i64 %source_base, ptr %targets, i64 %target_base,
                               ptr %unpack, ptr %packed.at) {
start:  ; The seed changes the secret: it is added to each even word, and subtracted from each odd word.
  %secret = alloca <24 x i64>, align 64
  %seed.once = insertelement <24 x i64> poison, i64 %seed, i32 0
  %seed.each = shufflevector <24 x i64> %seed.once, <24 x i64> poison, <24 x i32> zeroinitializer
  %seed.signed = mul <24 x i64> %seed.each, $plus_minus
  %seeded = add <24 x i64> %seed.signed, $secret
  store <24 x i64> %seeded, ptr %secret
  %length = mul i64 %runs, %run_bytes
  %last_stripe = sub i64 %length, 64
  %unpacked = alloca [$unpacked_bytes x i8], align 64
  %packed = load i64, ptr %packed.at
  %is_packed = icmp ne i64 %packed, 0
  %packed.end = add i64 %source_base, %packed
  %is_refused = icmp slt i64 %packed, 0
  br i1 %is_refused, label %malformed, label %run

run:  ; Find the addresses of run number r, and of the run to prefetch.
  %r = phi i64 [0, %start], [%r.next, %run_done]
  %state.run = phi <8 x i64> [$first_state, %start], [%state.next, %run_done]
  %cursor = phi i64 [%source_base, %start], [%cursor.next, %run_done]
  %source.row = getelementptr %Run, ptr %sources, i64 %r
  %source.run = load %Run, ptr %source.row
  %source.offset = extractvalue %Run %source.run, 0
  %source.scale = extractvalue %Run %source.run, 1
  %later.offset = extractvalue %Run %source.run, 2
  %source.skip = mul i64 %source_base, %source.scale
  %source.base = inttoptr i64 %source.skip to ptr
  %source.plain = getelementptr i8, ptr %source.base, i64 %source.offset
  %later.plain = getelementptr i8, ptr %source.base, i64 %later.offset
  %target.row = getelementptr %Run, ptr %targets, i64 %r
  %target.run = load %Run, ptr %target.row
  %target.offset = extractvalue %Run %target.run, 0
  %target.scale = extractvalue %Run %target.run, 1
  %target.skip = mul i64 %target_base, %target.scale
  %target.base = inttoptr i64 %target.skip to ptr
  %target = getelementptr i8, ptr %target.base, i64 %target.offset
  %before = mul i64 %r, %run_bytes
  %within = urem i64 %before, $unpacked_bytes
  %is_used_up = icmp eq i64 %within, 0
  %must_unpack = and i1 %is_packed, %is_used_up
  br i1 %must_unpack, label %unpack_more, label %ready

unpack_more:
  %left = sub i64 %length, %before
  %size = call i64 @llvm.umin.i64(i64 %left, i64 $unpacked_bytes)
  %cursor.moved = call i64 %unpack(i64 %cursor, i64 %packed.end, i64 %size, ptr %unpacked)
  %has_failed = icmp eq i64 %cursor.moved, 0
  br i1 %has_failed, label %malformed, label %ready

ready:  ; A packed part is copied from its unpacked bytes.
  %cursor.next = phi i64 [%cursor, %run], [%cursor.moved, %unpack_more]
  %source.unpacked = getelementptr i8, ptr %unpacked, i64 %within
  %source = select i1 %is_packed, ptr %source.unpacked, ptr %source.plain
  %later = select i1 %is_packed, ptr %source.unpacked, ptr %later.plain
  br label %stripe

stripe:  ; Copy. `volatile` forbids the compiler to read the source a second time for the sum.
  %i = phi i64 [0, %ready], [%i.next, %stripe_done]
  %state = phi <8 x i64> [%state.run, %ready], [%state.next, %stripe_done]
  %soon = getelementptr i8, ptr %later, i64 %i
  call void @llvm.prefetch.p0(ptr %soon, i32 0, i32 3, i32 1)
  %from = getelementptr i8, ptr %source, i64 %i
  %to = getelementptr i8, ptr %target, i64 %i
  %data = load volatile <8 x i64>, ptr %from, align 1
  $write
  ; Choose the key. Sixteen stripes in turn use the secret from byte 0, 8, ... 120 on. The last stripe uses byte 121.
  %position = add i64 %before, %i
  %eighth = lshr i64 %position, 3
  %turn = and i64 %eighth, 120
  %is_last = icmp eq i64 %position, %last_stripe
  %key.offset = select i1 %is_last, i64 121, i64 %turn
  %key.at = getelementptr i8, ptr %secret, i64 %key.offset
  %key = load <8 x i64>, ptr %key.at, align 1
  ; Accumulate. Each word of the state gains its neighbour's data, and the product of the two halves of data ^ key.
  %keyed = xor <8 x i64> %data, %key
  %low = and <8 x i64> %keyed, $low_half
  %high = lshr <8 x i64> %keyed, $by_32
  %product = mul <8 x i64> %low, %high
  %neighbours = shufflevector <8 x i64> %data, <8 x i64> poison,
                              <8 x i32> <i32 1, i32 0, i32 3, i32 2, i32 5, i32 4, i32 7, i32 6>
  %gain = add <8 x i64> %product, %neighbours
  %state.added = add <8 x i64> %state, %gain
  %is_sixteenth = icmp eq i64 %key.offset, 120
  br i1 %is_sixteenth, label %scramble, label %stripe_done

scramble:  ; After each 1,024 bytes, except at the very end. `volatile` keeps this key out of the loop's scarce registers.
  %scramble_key.at = getelementptr i8, ptr %secret, i64 128
  %scramble_key = load volatile <8 x i64>, ptr %scramble_key.at, align 1
  %top = lshr <8 x i64> %state.added, $by_47
  %folded = xor <8 x i64> %state.added, %top
  %mixed = xor <8 x i64> %folded, %scramble_key
  %state.scrambled = mul <8 x i64> %mixed, $prime
  br label %stripe_done

stripe_done:
  %state.next = phi <8 x i64> [%state.added, %stripe], [%state.scrambled, %scramble]
  %i.next = add i64 %i, 64
  %more_stripes = icmp ult i64 %i.next, %run_bytes
  br i1 %more_stripes, label %stripe, label %run_done

run_done:
  %r.next = add i64 %r, 1
  %more_runs = icmp ult i64 %r.next, %runs
  br i1 %more_runs, label %run, label %all_runs_done

all_runs_done:
  %has_rest = icmp ne i64 %cursor.next, %packed.end
  br i1 %has_rest, label %malformed, label %merge

malformed:
  store i64 -1, ptr %packed.at
  ret i64 0

merge:  ; Multiply the words of state ^ key in pairs, fold each product of 128 bits to 64 bits, and add them all up.
  %merge_key.at = getelementptr i8, ptr %secret, i64 11
  %merge_key = load <8 x i64>, ptr %merge_key.at, align 1
  %final = xor <8 x i64> %state.next, %merge_key
  %wide = zext <8 x i64> %final to <8 x i128>
  %even = shufflevector <8 x i128> %wide, <8 x i128> poison, <4 x i32> <i32 0, i32 2, i32 4, i32 6>
  %odd = shufflevector <8 x i128> %wide, <8 x i128> poison, <4 x i32> <i32 1, i32 3, i32 5, i32 7>
  %products = mul <4 x i128> %even, %odd
  %uppers = lshr <4 x i128> %products, <i128 64, i128 64, i128 64, i128 64>
  %halves = xor <4 x i128> %products, %uppers
  %four = trunc <4 x i128> %halves to <4 x i64>
  %one = call i64 @llvm.vector.reduce.add.v4i64(<4 x i64> %four)
  %of_length = mul i64 %length, $length_prime
  %h0 = add i64 %of_length, %one
  ; Avalanche: each bit of the result comes to depend on all bits.
  %h0.top = lshr i64 %h0, 37
  %h1 = xor i64 %h0, %h0.top
  %h2 = mul i64 %h1, u0x165667919E3779F9
  %h2.top = lshr i64 %h2, 32
  %sum = xor i64 %h2, %h2.top
  ret i64 $result
}

declare i64 @llvm.umin.i64(i64, i64)
declare void @llvm.prefetch.p0(ptr, i32, i32, i32)
declare i64 @llvm.vector.reduce.add.v4i64(<4 x i64>)
$fence_declared
!0 = !{i32 1}
""")


def _vector(numbers: Iterable[int]) -> str:
    return "<" + ", ".join(f"i64 u0x{int(number) % 2**64:016X}" for number in numbers) + ">"


def source_text(machine: str, *, writes: bool = True, sums: bool = True) -> str:
    """The loop for a processor, named as `platform.machine` does. On x86 only `sfence` orders writes that bypass the cache."""
    is_x86 = machine == "x86_64"
    return _SOURCE.substitute(
        secret=_vector(np.frombuffer(_SECRET, "<u8")),
        unpacked_bytes=UNPACKED_BYTES,
        plus_minus=_vector([1, -1] * 12),
        first_state=_vector([_P32[2], *_P64[:4], _P32[1], _P64[4], _P32[0]]),
        low_half=_vector([2**32 - 1] * 8),
        by_32=_vector([32] * 8),
        by_47=_vector([47] * 8),
        prime=_vector([_P32[0]] * 8),
        length_prime=f"u0x{_P64[0]:X}",
        write=f"store <8 x i64> %data, ptr %to, align {ALIGNMENT}, !nontemporal !0" if writes else "",
        result="%sum" if sums else "0",  # the compiler then drops all steps of the sum
        fence="call void @llvm.x86.sse.sfence()" if is_x86 else "fence seq_cst",
        fence_declared="declare void @llvm.x86.sse.sfence()" if is_x86 else "",
    )


class Runs:
    """Where the bytes of one object lie, as runs of `run_bytes` bytes. `offsets` has a row for each part with a sum of its own.

    A run lies at `offset + base * scale`, and each copy names the base. In the KV cache the base is a block id, and the scale
    is the distance between blocks. Elsewhere the base is the object's address, and the scale is 1.
    """

    def __init__(self, offsets: Numbers, scales: Numbers | int, run_bytes: int) -> None:
        self.shape: tuple[int, ...] = (*offsets.shape, run_bytes)
        later = np.roll(offsets, -max(1, PREFETCH_BYTES // run_bytes))
        self.table = np.stack([offsets, np.broadcast_to(scales, offsets.shape), later], axis=-1).astype(np.int64, "C")
        self.address: int = self.table.ctypes.data
        self._offset_bits = int(np.bitwise_or.reduce(offsets, axis=None))
        self._scale_bits = int(np.bitwise_or.reduce(self.table[..., 1], axis=None))

    def of_parts(self, first: int, count: int) -> "Runs":
        offsets, scales, _ = np.moveaxis(self.table[first : first + count], -1, 0)
        return Runs(offsets, scales, self.shape[-1])

    def are_summable(self) -> bool:
        """Whether the loop can sum these runs."""
        _, runs, run_bytes = self.shape
        return run_bytes % STRIPE == 0 and runs * run_bytes >= SHORTEST_SUM

    def are_aligned(self, bases: Numbers | int) -> bool:
        """Whether the loop can write to these runs."""
        lowest_scale_bit = self._scale_bits & -self._scale_bits
        base_bits = bases if isinstance(bases, int) else functools.reduce(operator.or_, bases.ravel().tolist(), 0)
        return (self._offset_bits | base_bits * lowest_scale_bit) % ALIGNMENT == 0


class Unpacking(NamedTuple):
    """Says which parts of a copy's source are packed. The base of such a part is the address of its packed bytes."""

    function: int
    """The address of `unpack_run`."""
    sizes: Numbers
    """For each part its packed size, or PLAIN. The loop skips a part that is MALFORMED, and marks each that it finds so."""


@dataclass(frozen=True, slots=True)
class Unusable:
    """Why there is no loop."""

    why: str


class CopyLoop:
    """The compiled loop. Several threads may use it at once."""

    def __init__(self, cpu_features: str | None = None) -> None:
        self._copy_all = Compiled(source_text(platform.machine()), "copy_all", 12, cpu_features)
        self._sum_all = Compiled(source_text(platform.machine(), writes=False), "copy_all", 12, cpu_features)
        self._only_copy = Compiled(source_text(platform.machine(), sums=False), "copy_all", 12, cpu_features)

    def copy(
        self,
        source: Runs,
        source_bases: Numbers,
        target: Runs,
        target_bases: Numbers,
        seeds: Sums,
        *,
        sums: bool = True,
        packed: Unpacking | None = None,
    ) -> Sums:
        """Copy objects, and return their sums. Seeds and sums have a row for each object, and a column for each part.

        Bases have the same shape, or one column for all parts. The caller answers for the memory at all these addresses.
        Without `sums`, the result is all zeros.

        Raises:
            ValueError: the runs of source and target differ, or the loop cannot copy them.
        """
        if target.shape != source.shape:
            raise ValueError(f"runs {source.shape} and {target.shape} do not fit each other")
        if not target.are_aligned(target_bases):
            raise ValueError(f"runs {target.shape} are not aligned to {ALIGNMENT} bytes")
        loop = self._copy_all if sums else self._only_copy
        return _run(loop, (source, source_bases), (target, target_bases), seeds, packed)

    def sum(self, source: Runs, bases: Numbers, seeds: Sums, packed: Unpacking | None = None) -> Sums:
        """Like `copy`, but without a target."""
        return _run(self._sum_all, (source, bases), (source, bases), seeds, packed)

    def agrees_with_xxhash(self) -> bool:
        """Copies and sums bytes that end at, before and behind a scramble."""
        seeds = np.array([[0x0123456789ABCDEF], [0xFEDCBA9876543210]], np.uint64)
        for run_bytes, runs in ((64, 4), (1024, 2), (192, 11), (64, 47)):
            source = np.random.default_rng(runs).integers(0, 256, (len(seeds), runs * run_bytes), np.uint8)
            target, dense = np.zeros_like(source), Runs(np.arange(runs)[None] * run_bytes, 1, run_bytes)
            rows = np.arange(len(seeds))[:, None] * source.strides[0]
            sums = self.copy(dense, source.ctypes.data + rows, dense, target.ctypes.data + rows, seeds)
            right = [[xxh3(row.data, int(seed))] for row, (seed,) in zip(source, seeds, strict=True)]
            without_copy = self.sum(dense, source.ctypes.data + rows, seeds)
            if not sums.tolist() == without_copy.tolist() == right or not np.array_equal(source, target):
                return False
        return True


def _run(
    loop: Compiled, sources: tuple[Runs, Numbers], targets: tuple[Runs, Numbers], seeds: Sums, packed: Unpacking | None
) -> Sums:
    (source, source_bases), (target, target_bases) = sources, targets
    parts, runs, run_bytes = source.shape
    if seeds.shape[1:] != (parts,) or not source.are_summable():
        raise ValueError(f"runs {source.shape} are too short, or do not fit the seeds {seeds.shape}")
    if packed and UNPACKED_BYTES % run_bytes:
        raise ValueError(
            f"runs of {run_bytes} bytes do not divide the {UNPACKED_BYTES} bytes that are unpacked at once"
        )
    numbers = np.zeros((5, *seeds.shape), np.int64)
    numbers[0], numbers[2], numbers[3] = seeds.view(np.int64), source_bases, target_bases
    if packed:
        numbers[4] = packed.sizes
    if seeds.size:
        begin = numbers.ctypes.data
        at = range(begin, begin + numbers.nbytes, numbers.strides[0])
        places = source.address, at[2], target.address, at[3]
        loop(seeds.size, parts, runs, run_bytes, at[0], at[1], *places, packed.function if packed else 0, at[4])
    if packed:
        packed.sizes[:] = numbers[4]
    sums: Sums = numbers[1].view(np.uint64)
    return sums


@functools.cache
def compiled_loop() -> CopyLoop | Unusable:
    """The loop of this process, if it compiles here and gives the same sums as the xxhash library."""
    if sys.byteorder != "little":
        return Unusable("this processor is big-endian")
    try:
        loop = CopyLoop()
        return loop if loop.agrees_with_xxhash() else Unusable("the loop's sums differ from xxhash; report this")
    except Exception as error:  # noqa: BLE001 - the other way is only slower
        return Unusable(f"llvmlite cannot compile the loop here: {error!r:.200}")
