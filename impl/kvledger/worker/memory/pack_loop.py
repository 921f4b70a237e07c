"""The loops that pack and unpack bf16 values without loss. `docs/internals/formats.md` describes the bytes.

Signs and mantissas are noise, and stay as they are. An exponent lies near the mean of its neighbours, so its distance to that
mean gets a short code. The codes lie in *planes*, with one bit for each value. So one instruction handles the codes of 64 or 256
values, and needs no wider vectors than those of AVX2.

The logic is written once. Only the steps of `_Steps` have a second form, for processors with special instructions.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvledger.runtime.llvm_code import U8, U16, U32, U64, Function, Value, Variable, vector
from kvledger.worker.memory.copy_loop import UNPACKED_BYTES

GROUP_VALUES, RUN_VALUES = 256, UNPACKED_BYTES // 2
"""A *run* has its own means, and consists of whole groups. One vector of each plane has the codes of a group."""
GROUP_BYTES, RUN_BYTES = 2 * GROUP_VALUES, 2 * RUN_VALUES
MEANS = 4
"""One for each quarter of a group. Keys and values take turns in a block, and differ in size."""
HEADER_BYTES = MEANS + 1
RAW = 255
"""In place of the number of outliers: the run follows as it is."""
OUTLIER_BYTES = 3
DISTANCES = (1, 2, 0, 0, -1, -2, 3, 0, -3, -4, 4, -5, -6, -7, 5, -8)
"""For each code, how far the exponent lies from its mean. Codes 0 to 2 take 2 bits, 4 to 6 take 4, and 8 to 15 take 7."""
OVERREAD_BYTES = 16
"""`unpack_run` may read so far behind the end that it is given."""
MOST_RUN_BYTES = HEADER_BYTES + RUN_VALUES * 15 // 8 + RAW * OUTLIER_BYTES + 8
"""`pack_runs` may write so much for one run."""

_LANES = 32
_BYTES, _WORDS, _PLANE = vector(_LANES, U8), vector(_LANES, U16), vector(4, U64)
_WIDE = vector(8, U64)
"""Each instruction of `_moves` waits for the one before, so two vectors go side by side. A plane has room for a last spare one."""
_PLANE_BYTES = RUN_VALUES // 8
_VECTORS = range(GROUP_VALUES // _LANES)
_LEAST, _MOST = min(DISTANCES), max(DISTANCES)
_CODES = [DISTANCES.index(one) if one <= _MOST else 0 for one in range(_LEAST, _LEAST + 16)]
"""By distance. An outlier gets a short code, and its exponent follows later."""

Moves = list[tuple[int, Value]]


class Instructions(NamedTuple):
    """What the loops may use. Without both, they work on any processor."""

    avx2: bool = False
    bmi2: bool = False


class _Steps:
    """To *extract* bits is to close the gaps between those that a mask selects, and to *deposit* them is the opposite.

    Both work within words of 64 bits. BMI2 does that to a word on its way, and any other processor to whole planes, eight words at
    a time. So a caller uses both forms, one of which does nothing.
    """

    def __init__(self, code: Function, instructions: Instructions) -> None:
        self._code, self._has = code, instructions

    def look_up(self, table: Sequence[int], indices: Value) -> Value:
        """For each lane, its entry of 16 bytes."""
        if self._has.avx2:
            return self._code.call("llvm.x86.avx2.pshuf.b", _BYTES, self._code.value([*table] * 2, _BYTES), indices)
        entries = [self._code.value(one, _BYTES) for one in table]
        for bit in (1, 2, 4, 8):
            entries = list(map(((indices & bit) > 0).choose, entries[1::2], entries[::2]))
        return entries[0]

    def deposit_word(self, bits: Value, mask: Value) -> Value:
        return self._code.call("llvm.x86.bmi.pdep.64", U64, bits, mask) if self._has.bmi2 else bits

    def extract_word(self, bits: Value, mask: Value) -> Value:
        return self._code.call("llvm.x86.bmi.pext.64", U64, bits, mask) if self._has.bmi2 else bits

    def deposit_planes(self, planes: Sequence[Value], mask: Value, size: Value) -> None:
        self._change_planes(planes, mask, size, _deposited)

    def extract_planes(self, planes: Sequence[Value], mask: Value, size: Value) -> None:
        self._change_planes(planes, mask, size, _extracted)

    def _change_planes(
        self, planes: Sequence[Value], mask: Value, size: Value, change: Callable[[Value, Value, Moves], Value]
    ) -> None:
        if self._has.bmi2:
            return
        with self._code.each(size, 8 * _WIDE.count) as at:
            moves = _moves(places := self._code.load(mask + at, _WIDE))
            for plane in planes:
                self._code.store(plane + at, change(self._code.load(plane + at, _WIDE), places, moves))


def _deposited(bits: Value, mask: Value, moves: Moves) -> Value:
    for shift, movers in reversed(moves):
        bits ^= (bits ^ bits << shift) & movers
    return bits & mask


def _extracted(bits: Value, mask: Value, moves: Moves) -> Value:
    bits &= mask
    for shift, movers in moves:
        bits = bits & ~movers | (bits & movers) >> shift
    return bits


def _moves(mask: Value) -> Moves:
    """Six shifts that close the gaps of a mask, and the bits that take part in each.

    A bit must move by the number of gaps below it. Each shift does one binary digit of that number, the lowest first.
    """
    shifts, gaps, moves = [1 << digit for digit in range(6)], ~mask << 1, []
    for shift in shifts:
        is_odd = gaps
        for reach in shifts:
            is_odd ^= is_odd << reach
        moves.append((shift, movers := mask & is_odd))
        mask, gaps = mask ^ movers | movers >> shift, gaps & ~is_odd
    return moves


def _transposed(four: Sequence[Value]) -> list[Value]:
    """Turns four planes into codes, and back. Vector i then has the codes of the planes' bits i and i + 4 of each byte."""
    vectors = [one.seen_as(_PLANE) for one in four]
    for first, second in ((0, 1), (2, 3), (0, 2), (1, 3)):
        shift = second - first
        differ = (vectors[first] >> shift ^ vectors[second]) & int(("55", "33")[shift - 1] * 8, 16)
        vectors[first], vectors[second] = vectors[first] ^ differ << shift, vectors[second] ^ differ
    return vectors


def _whole_bytes(bits: Value) -> Value:
    return bits + 7 >> 3


def _count_ones(code: Function, plane: Value, size: Value) -> Value:
    count = Variable(code.value(0))
    with code.each(size, 8) as at:
        count.set(count.get() + code.load(plane + at, U64).ones())
    return count.get()


def pack_runs(instructions: Instructions) -> Function:
    """`pack_runs(base, offsets, groups, target, limit)`: packs so many groups, which lie at `base + offsets[i]`.

    It returns the address behind the packed bytes, or 0 once they pass `limit`. Both memories must be private.
    """
    code = Function("pack_runs", 5)
    base, offsets, groups, first_target, limit = code.arguments
    target, per_run = Variable(first_target), RUN_VALUES // GROUP_VALUES
    with code.each(groups, per_run) as first:
        packer = _RunPacker(code, _Steps(code, instructions), base, offsets + first * 8)
        packer.pack((groups - first).at_most(per_run), target)
        with code.when(target.get() > limit):
            code.give(0)
    code.give(target.get())
    return code


class _RunPacker:
    """Writes the code that packs one run. It reads the offsets of the next run, too, in order to prefetch."""

    def __init__(self, code: Function, steps: _Steps, base: Value, offsets: Value) -> None:
        self._code, self._steps, self._base, self._offsets = code, steps, base, offsets
        self._exponents, self._is_outlier = code.stack(RUN_VALUES), code.stack(_PLANE_BYTES)
        self._beyond = [code.stack(_PLANE_BYTES) for _ in range(2)]
        """The values whose codes go on behind the first level, and behind the second."""
        self._levels = [[code.stack(_PLANE_BYTES) for _ in range(planes)] for planes in (2, 3)]

    def pack(self, groups: Value, target: Variable) -> None:
        code, header, plane_bytes = self._code, target.get(), groups * _LANES
        body = header + HEADER_BYTES
        self._split(groups, header)
        self._encode(groups, header, body + groups * GROUP_VALUES)
        outliers = _count_ones(code, self._is_outlier, plane_bytes).at_most(RAW)
        code.store(header + MEANS, outliers.resized(U8))
        with code.builder.if_else((outliers < RAW).raw) as (packed, raw):
            with packed:
                target.set(body + groups * GROUP_VALUES + plane_bytes * 2)
                for mask, planes in zip(self._beyond, self._levels, strict=True):
                    self._steps.extract_planes(planes, mask, plane_bytes)
                    for plane in planes:
                        self._append_bits(plane, mask, plane_bytes, target)
                self._append_outliers(plane_bytes, target)
            with raw:
                with code.each(groups) as group:
                    code.copy(body + group * GROUP_BYTES, self._source(group), code.value(GROUP_BYTES))
                target.set(body + groups * GROUP_BYTES)

    def _source(self, group: Value) -> Value:
        return self._base + self._code.load(self._offsets + group * 8, U64)

    def _split(self, groups: Value, header: Value) -> None:
        """Write the means, the signs and the mantissas, and keep the exponents."""
        code = self._code
        sums = [Variable(code.value(0, _WORDS)) for _ in range(MEANS)]
        with code.each(groups) as group:
            source = self._source(group)
            for number in _VECTORS:
                words, at = code.load(source + 2 * _LANES * number, _WORDS), group * GROUP_VALUES + _LANES * number
                exponents, its_sum = words >> 7 & 0xFF, sums[number * MEANS // len(_VECTORS)]
                code.store(header + HEADER_BYTES + at, (words & 0x7F | words >> 8 & 0x80).resized(_BYTES))
                code.store(self._exponents + at, exponents.resized(_BYTES))
                its_sum.set(its_sum.get() + exponents)
        for number, its_sum in enumerate(sums):
            total = code.call("llvm.vector.reduce.add.v32i32", U32, its_sum.get().resized(vector(_LANES, U32)))
            code.store(header + number, (total // (groups * (GROUP_VALUES // MEANS)).resized(U32)).resized(U8))

    def _encode(self, groups: Value, header: Value, first_level: Value) -> None:
        """Write the first level's planes, and keep the other planes and the places of the outliers."""
        code = self._code
        least = [(code.load(header + number, U8) + _LEAST).repeated(_LANES) for number in range(MEANS)]
        with code.each(groups) as group:
            codes, at, later = [], group * _LANES, self._source(group + RUN_VALUES // GROUP_VALUES)
            for number in _VECTORS:
                code.prefetch(later + 2 * _LANES * number)
                exponents = code.load(self._exponents + group * GROUP_VALUES + _LANES * number, _BYTES)
                above_least = exponents - least[number * MEANS // len(_VECTORS)]
                codes.append(self._steps.look_up(_CODES, above_least.at_most(15)).seen_as(_PLANE))
                code.store(self._is_outlier + at + 4 * number, (above_least > _MOST - _LEAST).seen_as(U32))
            ones, twos, fours, eights = _transposed([codes[i] | codes[i + 4] << 4 for i in range(4)])
            code.store(first_level + at, ones | fours | eights)
            code.store(first_level + groups * _LANES + at, twos | fours | eights)
            kept = fours | eights, eights, ones | eights, twos | eights, ones, twos, fours
            for plane, bits in zip([*self._beyond, *self._levels[0], *self._levels[1]], kept, strict=True):
                code.store(plane + at, bits)

    def _append_bits(self, plane: Value, mask: Value, size: Value, target: Variable) -> None:
        """Append the plane's bits at the places that the mask has set."""
        code, begin = self._code, target.get()
        open_word, count = Variable(code.value(0)), Variable(code.value(0))
        with code.each(size, 8) as at:
            places, used = code.load(mask + at, U64), count.get() & 63
            bits = self._steps.extract_word(code.load(plane + at, U64), places)
            word = open_word.get() | bits << used
            code.store(begin + (count.get() >> 6) * 8, word)
            open_word.set((used + places.ones() < 64).choose(word, bits >> 1 >> (used ^ 63)))
            count.set(count.get() + places.ones())
        code.store(begin + (count.get() >> 6) * 8, open_word.get())
        target.set(begin + _whole_bytes(count.get()))

    def _append_outliers(self, size: Value, target: Variable) -> None:
        code = self._code
        with code.each(size, 8) as at:
            left = Variable(code.load(self._is_outlier + at, U64))
            with code.as_long_as(lambda: left.get() > 0):
                position = at * 8 + (~left.get() & left.get() - 1).ones()
                code.store(target.get(), position.resized(U16))
                code.store(target.get() + 2, code.load(self._exponents + position, U8))
                target.set(target.get() + OUTLIER_BYTES)
                left.set(left.get() & left.get() - 1)


def unpack_run(instructions: Instructions) -> Function:
    """`unpack_run(source, end, size, target)`: unpacks a run of `size` plain bytes, into `RUN_BYTES` private bytes.

    It returns the address behind the run, or 0 if the run does not end by `end`. The source may hold any bytes, and may change
    meanwhile. So each number that leads to an address is read only once, into private memory, and is checked there.
    """
    code = Function("unpack_run", 4)
    source, end, size, target = code.arguments
    steps, cursor, plane_bytes = _Steps(code, instructions), Variable(source), size >> 4

    def take(count: Value | int) -> Value:
        begin = cursor.get()
        with code.when(begin + count > end):
            code.give(0)
        cursor.set(begin + count)
        return begin

    def take_private(count: Value, most: int) -> Value:
        code.copy(private := code.stack(most), take(count), count)
        return private

    def take_level(planes: int, before: Sequence[Value]) -> list[Value]:
        """The next level has bits for the values that have both bits set in the level before."""
        mask, count = code.stack(_PLANE_BYTES), Variable(code.value(0))
        with code.each(plane_bytes, _LANES) as at:
            code.store(mask + at, code.load(before[0] + at, _PLANE) & code.load(before[1] + at, _PLANE))
        stream_bytes = _whole_bytes(_count_ones(code, mask, plane_bytes))
        streams, level = take(stream_bytes * planes), [code.stack(_PLANE_BYTES) for _ in range(planes)]
        with code.each(plane_bytes, 8) as at:
            places, skipped = code.load(mask + at, U64), count.get() & 7
            for number, plane in enumerate(level):
                first = streams + stream_bytes * number + (count.get() >> 3)
                bits = code.load(first, U64) >> skipped | code.load(first + 1, U64) << (code.value(8) - skipped)
                code.store(plane + at, steps.deposit_word(bits, places))
            count.set(count.get() + places.ones())
        steps.deposit_planes(level, mask, plane_bytes)
        return level

    header = take_private(code.value(HEADER_BYTES), HEADER_BYTES)
    outliers = code.load(header + MEANS, U8).resized(U64)
    with code.when(outliers > RAW - 1):
        code.copy(target, take(size), size)
        code.give(cursor.get())
    rest, first_planes = take(size >> 1), take_private(plane_bytes * 2, 2 * _PLANE_BYTES)
    first_level = [first_planes, first_planes + plane_bytes]
    second_level = take_level(2, first_level)
    planes = [*first_level, *second_level, *take_level(3, second_level)]
    outlier_list = take_private(outliers * OUTLIER_BYTES, RAW * OUTLIER_BYTES)
    _decode(code, steps, header, rest, planes, plane_bytes, target, cursor.get())
    with code.each(outliers * OUTLIER_BYTES, OUTLIER_BYTES) as at:
        place = target + (code.load(outlier_list + at, U16).resized(U64) & RUN_VALUES - 1) * 2
        code.store(place, code.load(place, U16) & 0x807F | code.load(outlier_list + at + 2, U8).resized(U16) << 7)
    code.give(cursor.get())
    return code


def _decode(
    code: Function,
    steps: _Steps,
    header: Value,
    rest: Value,
    planes: Sequence[Value],
    plane_bytes: Value,
    target: Value,
    next_run: Value,
) -> None:
    """Join the exponents, which the seven planes give, with the signs and mantissas in `rest`."""
    means = [code.load(header + number, U8).repeated(_LANES) for number in range(MEANS)]
    with code.each(plane_bytes, _LANES) as at:
        a1, b1, a2, b2, a3, b3, c3 = (code.load(plane + at, _PLANE) for plane in planes)
        beyond_1, beyond_2 = a1 & b1, a2 & b2
        in_second = beyond_1 ^ beyond_2
        pairs = _transposed([a1 ^ a2 ^ a3 ^ in_second, b1 ^ b2 ^ b3 ^ in_second, in_second | c3, beyond_2])
        for number in _VECTORS:
            code.prefetch(next_run + at * 12 + 48 * number)  # a packed run has about three quarters of the size
            codes = (pairs[number % 4] >> number // 4 * 4).seen_as(_BYTES) & 15
            exponents = steps.look_up(DISTANCES, codes) + means[number * MEANS // len(_VECTORS)]
            first = at * 8 + _LANES * number
            others = code.load(rest + first, _BYTES).resized(_WORDS, signed=True) & 0x807F
            code.store(target + first * 2, others | exponents.resized(_WORDS) << 7)
