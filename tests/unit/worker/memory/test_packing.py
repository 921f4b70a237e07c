"""Format 6, judged by a reader that follows the manual (`harness/packed.py`)."""

import ctypes
import functools
import mmap
import struct
import threading

import numpy as np
import pytest
from xxhash import xxh3_64_intdigest as xxh3

from harness.packed import unpacked
from kvledger.cipher import Shape
from kvledger.worker.memory import pack_loop, packing
from kvledger.worker.memory.copy_loop import MALFORMED, Runs, Unpacking, Unusable, compiled_loop
from kvledger.worker.memory.pack_loop import Instructions
from kvledger.worker.memory.packing import CannotUnpackError, Header, Packer, PackLoops, plain_object
from tests.support.bf16 import like_kv

KEY = "kvl6@n@r0@g0@00"


@functools.cache
def loops_of(kind):
    if kind == "this processor":
        return packing.pack_loops()
    if kind == "the plainest processor":
        return PackLoops(Instructions(), cpu_features="")
    here = packing.instructions_here()
    if not here.avx2:
        pytest.skip("this processor lacks AVX2")
    return PackLoops(here._replace(bmi2=not here.bmi2))


@pytest.fixture(params=["this processor", "the plainest processor", "the other choice of BMI2"])
def loops(request):
    return loops_of(request.param)


def dense(parts, part_bytes):
    return Runs(np.arange(0, parts * part_bytes, 512).reshape(parts, -1), 1, 512)


def packed(loops, kv, key=KEY):
    """`kv` has a row for each part. Returns the object of format 2, and the stored object."""
    whole = kv.tobytes() + b"".join(struct.pack("<2Q", n, xxh3(part.tobytes(), n)) for n, part in enumerate(kv))
    row = np.frombuffer(whole + b"\xaa" * 64, np.uint8).copy()
    size = Packer.of(dense(len(kv), kv[0].nbytes), loops).pack(row.ctypes.data, key)
    assert row[len(whole) :].tobytes() == b"\xaa" * 64
    return whole, row[:size].tobytes()


def odd_values(rng, parts, values):
    """Usual values, with stretches of all that the short codes are not made for."""
    kv = like_kv((parts * values // 128, 128), rng.integers(1 << 30)).ravel()
    for _ in range(rng.integers(4)):
        first, step = rng.integers(len(kv)), rng.choice([1, 1, 2, 9, 64])
        some = kv[first : first + rng.choice([1, 64, 254, 255, 700, 3000]) * step : step]
        special = rng.choice([0, 0x8000, 0x0001, 0x7F7F, 0x7F80, 0xFFC1, 0xFFFF], len(some))
        some[:] = [special, special[0], rng.integers(0, 1 << 16, len(some)), some - (5 << 7)][rng.integers(4)]
    return kv.reshape(parts, values)


class Guarded:
    """Memory between two pages that nobody may touch. A wrong access ends the process."""

    def __init__(self, size):
        self.size = size + -size % mmap.PAGESIZE
        self._memory = mmap.mmap(-1, self.size + 2 * mmap.PAGESIZE)
        self.bytes = np.frombuffer(self._memory, np.uint8)[mmap.PAGESIZE : -mmap.PAGESIZE]
        for page in (self.bytes.ctypes.data - mmap.PAGESIZE, self.bytes.ctypes.data + self.size):
            assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(page), mmap.PAGESIZE, 0) == 0

    def at_an_edge(self, size, *, last):
        return self.bytes[self.size - size :] if last else self.bytes[:size]


def read(loops, stored, header, target):
    """Unpack as a load does. True if the sums are right."""
    begins, sizes, trailer = header.parse(stored[: header.size].tobytes(), np.array([len(stored)]))
    runs, seeds = dense(*header), np.arange(header.parts, dtype=np.uint64)[None]
    places = stored.ctypes.data + begins, runs, np.array([[target.ctypes.data]])
    sums = compiled_loop().copy(runs, *places, seeds, packed=Unpacking(loops.unpack.address, sizes))
    return MALFORMED not in sizes and np.array_equal(sums, trailer.copy().view("<u8")[:, 1::2])


def test_any_values_come_back_exactly_and_each_processor_writes_the_same_bytes(loops):
    shrunk = 0
    for seed in range(300):
        rng = np.random.default_rng(seed)
        kv = odd_values(rng, rng.integers(1, 4), 256 * rng.choice([1, 3, 8, 9, 16, 37]))
        whole, stored = packed(loops, kv)
        assert stored == packed(loops_of("this processor"), kv)[1], seed
        if len(stored) == len(whole):
            assert stored == whole, seed
            continue
        shrunk += 1
        back = np.empty_like(kv)
        assert unpacked(stored) == whole, seed
        assert read(loops, np.frombuffer(stored, np.uint8), Header(len(kv), kv[0].nbytes), back), seed
        assert np.array_equal(back, kv), seed
    assert 200 < shrunk < 300


def test_each_of_the_65536_values_comes_back_among_its_neighbours_and_as_an_outlier(loops):
    every = np.arange(1 << 16, dtype="<u2")
    among_others = like_kv((1 << 13, 128)).ravel()
    among_others[::16] = every
    for kv in (every.repeat(8), among_others):
        whole, stored = packed(loops, kv[None])
        assert len(stored) < len(whole)
        assert unpacked(stored) == plain_object(np.frombuffer(stored, np.uint8)).tobytes() == whole


def test_noise_stays_plain(loops):
    whole, stored = packed(loops, np.random.default_rng(0).integers(0, 1 << 16, (2, 1 << 14), "<u2"))
    assert stored == whole


@pytest.mark.parametrize("key", [KEY, "kvl4@n@r0@g0@00"])
@pytest.mark.parametrize(("plain_kib", "room_kib"), [(256, 176), (640, 448), (2048, 1408)])
def test_all_encrypted_objects_have_one_size_which_is_a_size_of_mooncakes_allocator(key, plain_kib, room_kib):
    objects = [like_kv((plain_kib * 4, 128), seed).reshape(2, -1) for seed in range(12)]
    stored = [packed(loops_of("this processor"), kv, key)[1] for kv in objects]
    assert len({len(one.rstrip(b"\0")) for one in stored}) > 9
    assert {Shape.of(key, len(one)).stored_bytes for one in stored} == {room_kib << 10}


def test_a_padded_size_never_passes_the_room_of_its_object():
    for size in [*range(100, 5000), *range((1 << 20) - 200, (1 << 20) + 200), *range(3 << 19, 3 << 20, 4099)]:
        exact, padded = (Shape.of(KEY, one).stored_bytes for one in (size, packing.padded_size(KEY, size)))
        assert exact <= padded <= exact * 9 / 8
        assert f"{padded:b}"[4:].strip("0") == "", size


def damaged(rng, stored, header):
    stored = stored.copy()
    how = rng.integers(6)
    if how == 0:
        return stored[: rng.integers(header.stored_sizes.start, len(stored))]
    if how == 1:
        stored[rng.integers(header.size + 5)] = rng.integers(256)
    elif how == 2:  # the longest codes, and the most outliers
        stored[rng.integers(header.size, len(stored)) :] = rng.choice([255, 254, 0])
    elif how == 3:
        stored[header.size :] = rng.integers(0, 256, len(stored) - header.size)
    else:
        stored[rng.integers(len(stored), size=rng.choice([1, 30]))] ^= np.uint8(1 << rng.integers(8))
    return stored


def test_damaged_bytes_stay_within_their_buffers_and_never_pass_for_other_values(loops):
    source, target, passed = Guarded(1 << 16), Guarded(1 << 16), 0
    for seed in range(100):
        rng = np.random.default_rng(seed)
        kv = odd_values(rng, rng.integers(1, 4), 256 * rng.choice([8, 9, 23]))
        header, (whole, stored) = Header(len(kv), kv[0].nbytes), packed(loops, kv)
        if len(stored) == len(whole):
            continue
        # Without the padding, the slightest read too far reaches the guard.
        end = struct.unpack_from("<I", stored, header.trailer_at - 4)[0] + pack_loop.OVERREAD_BYTES
        for trial in range(100):
            data = damaged(rng, np.frombuffer(stored[:end], np.uint8), header)
            place = source.at_an_edge(len(data), last=trial % 4 > 0)
            place[:], back = data, target.at_an_edge(kv.nbytes, last=trial % 2)
            if read(loops, place, header, back):
                assert back.tobytes() == kv.tobytes(), (seed, trial)
                passed += 1
    assert passed < 1000


def test_any_bytes_as_one_run_stay_within_the_source_and_the_target(loops):
    """The copy loop unpacks onto its stack, which has no guard."""
    source, target, accepted = Guarded(8192), Guarded(pack_loop.RUN_BYTES), 0
    for seed in range(5000):
        rng = np.random.default_rng(seed)
        place = source.at_an_edge(rng.integers(16, 5000), last=True)
        place[:] = np.packbits(rng.random(8 * len(place)) < rng.choice([0.1, 0.5, 0.9, 0.99]))
        end = place.ctypes.data + len(place) - pack_loop.OVERREAD_BYTES
        behind = loops.unpack(place.ctypes.data, end, 512 * int(rng.integers(1, 9)), target.bytes.ctypes.data)
        assert behind == 0 or place.ctypes.data < behind <= end
        accepted += behind > 0
    assert 1000 < accepted < 4000


def test_bytes_that_change_during_the_read_never_pass_for_other_values(loops):
    kv = like_kv((512, 128)).reshape(2, -1)
    header, stored = Header(2, kv[0].nbytes), np.frombuffer(packed(loops, kv)[1], np.uint8)
    source, target, done = Guarded(len(stored)), Guarded(kv.nbytes), threading.Event()
    place, ones = source.at_an_edge(len(stored), last=True), np.full(len(stored), 254, np.uint8)
    place[:] = stored

    def overwrite():
        while not done.is_set():
            for content in (ones, stored):
                ctypes.memmove(
                    place[header.size :].ctypes.data, content[header.size :].ctypes.data, len(ones) - header.size
                )

    (writer := threading.Thread(target=overwrite)).start()
    try:
        for _ in range(2000):
            assert not read(loops, place, header, target.bytes) or target.bytes.tobytes() == kv.tobytes()
    finally:
        done.set()
        writer.join()
    assert read(loops, place, header, target.bytes)


@pytest.mark.parametrize("function", [pack_loop.pack_runs, pack_loop.unpack_run])
@pytest.mark.parametrize(("machine", "cpu"), [("aarch64", "neoverse-v2"), ("x86_64", "sapphirerapids")])
def test_the_loops_compile_for_other_processors(function, machine, cpu):
    from llvmlite import binding as llvm

    llvm.initialize_all_targets()
    llvm.initialize_all_asmprinters()
    module = llvm.parse_assembly(str(function(Instructions(*[machine == "x86_64"] * 2))), llvm.create_context())
    module.verify()
    assert llvm.Target.from_triple(f"{machine}-unknown-linux-gnu").create_target_machine(cpu=cpu).emit_object(module)


@pytest.mark.parametrize(
    ("cpu", "features", "used"),
    [
        ("znver3", "avx2 bmi2", (True, True)),
        ("znver2", "avx2 bmi2", (True, False)),
        ("ivybridge", "avx", (False, False)),
    ],
)
def test_only_a_processor_with_avx2_packs_and_a_slow_bmi2_is_not_used(monkeypatch, cpu, features, used):
    loops = loops_of("the plainest processor")
    monkeypatch.setattr("platform.machine", lambda: "x86_64")
    monkeypatch.setattr("llvmlite.binding.get_host_cpu_name", lambda: cpu)
    monkeypatch.setattr("llvmlite.binding.get_host_cpu_features", lambda: dict.fromkeys(features.split(), True))
    monkeypatch.setattr(packing, "pack_loops", lambda: loops)
    assert isinstance(Packer.of(dense(1, 4096)), Packer) == used[0]
    assert packing.instructions_here() == used


@pytest.mark.parametrize("offsets", [[0, 256, 512], [0, 512, 256, 768]], ids=["a rest", "scattered"])
def test_heads_that_are_no_whole_groups_get_no_packer(loops, offsets):
    assert isinstance(Packer.of(Runs(np.array([offsets]), 1, 256), loops), Unusable)


def test_loops_that_change_a_value_are_not_used_and_a_read_names_the_remedy(monkeypatch):
    stored = np.frombuffer(packed(loops_of("this processor"), like_kv((64, 128)).reshape(1, -1))[1], np.uint8)
    monkeypatch.setattr(pack_loop, "DISTANCES", (2, 1, *pack_loop.DISTANCES[2:]))
    monkeypatch.setattr(packing, "pack_loops", packing.pack_loops.__wrapped__)
    with pytest.raises(CannotUnpackError, match=r"changes the values.*set compression to 'off'"):
        plain_object(stored)
