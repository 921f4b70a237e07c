"""Digests of tensors. The device's code runs on CPU tensors here, and on a GPU in tests/real/gpu/test_device_digest.py."""

import hashlib
import itertools
import random
import struct

import pytest
import torch
import xxhash
from torch.utils._python_dispatch import TorchDispatchMode

from kvledger.identity import tensor_digest
from kvledger.identity.tensor_digest import (
    KEY_SEED,
    PIECE_BYTES,
    ROW_WORDS,
    digests_of,
    keys_on,
    row_sums,
)

ROW_BYTES = 4 * ROW_WORDS


def on_host(tensors):
    return digests_of(tensors)[0]


def on_device(tensors):
    return digests_of(tensors, as_on_device=True)[0]


both_ways = pytest.mark.parametrize("read", [on_host, on_device])


@pytest.fixture
def small_pieces(monkeypatch):
    """A tensor of 120 bytes then has several pieces, each with several rows."""
    monkeypatch.setattr(tensor_digest, "ROW_WORDS", 4)
    monkeypatch.setattr(tensor_digest, "PIECE_BYTES", 32)


def noise(size):
    return torch.frombuffer(bytearray(random.Random(0).randbytes(size)), dtype=torch.uint8)


def flipped(data, *bits):
    changed = data.clone()
    for bit in bits:
        changed[bit // 8] ^= 1 << bit % 8
    return changed


def all_differ(digests):
    return len(set(digests)) == len(digests)


@pytest.mark.parametrize(("offset", "size"), [(0, 1), (1, 4), (2, 7), (0, ROW_BYTES), (3, 2 * ROW_BYTES + 5)])
def test_the_sums_are_those_of_plain_python(offset, size):
    data = noise(offset + size)[offset:]
    keys = struct.unpack(f"{2 * ROW_WORDS}Q", hashlib.shake_128(KEY_SEED).digest(16 * ROW_WORDS))
    words = [word for (word,) in struct.iter_unpack("i", data.numpy().tobytes() + bytes(-size % 4))]
    expected = [
        sum(word * key for word, key in zip(words[start:], half, strict=False)) % 2**64
        for start in range(0, len(words), ROW_WORDS)
        for half in (keys[:ROW_WORDS], keys[ROW_WORDS:])
    ]
    sums = torch.cat(list(row_sums(data, keys_on(data.device))))
    assert [value % 2**64 for value in sums.flatten().tolist()] == expected


VIEWS = {
    "whole": lambda data: data,
    "odd": lambda data: data[1:-2],
    "transposed": lambda data: data.view(10, 12).T,
    "gaps": lambda data: data.view(10, 12)[:, 2:9],
    "long rows with gaps": lambda data: data.view(2, 60)[:, :41],
    "a last piece of one value": lambda data: data[:99:3],
    "repeated": lambda data: data[:5].expand(9, 5),
    "one value": lambda data: data[7],
    "empty": lambda data: data[:0],
}


@both_ways
@pytest.mark.parametrize("view", VIEWS.values(), ids=VIEWS)
def test_each_bit_of_a_view_counts_and_no_other_bit(read, view, small_pieces):
    data = noise(120)
    inside = set(view(torch.arange(120)).flatten().tolist())
    original, *changed = read([view(data), *(view(flipped(data, bit)) for bit in range(960))])
    assert [digest != original for digest in changed] == [bit // 8 in inside for bit in range(960)]


@both_ways
def test_two_flipped_signs_do_not_cancel(read):
    """With words of 64 bits, half of the pairs of top bits would cancel in each sum."""
    data = noise(64)
    signs = range(15, 512, 16)
    assert all_differ(read([data, *(flipped(data, *pair) for pair in itertools.combinations(signs, 2))]))


@both_ways
@pytest.mark.parametrize("size", [2, 4, ROW_BYTES, PIECE_BYTES])
def test_swapped_parts_count(read, size):
    halves = noise(2 * size).view(2, size)
    assert all_differ(read([halves, halves.flip(0)]))


@both_ways
def test_the_type_and_the_shape_count(read):
    square = noise(256).view(16, 16)
    kinds = (torch.bfloat16, torch.float16, torch.float8_e4m3fn, torch.float4_e2m1fn_x2, torch.complex128)
    typed = [square.view(kind) for kind in kinds]
    with_gaps = [tensor[::2] for tensor in typed]
    zeros = [square.new_zeros(size) for size in range(5)]
    assert all_differ(read([square, square.T, square.view(8, 32), *typed, *with_gaps, *zeros]))


@both_ways
def test_neither_the_address_nor_the_neighbours_count(read, small_pieces):
    data = noise(100)
    shifted = [torch.cat([data[:offset], data])[offset:] for offset in range(9)]
    assert set(read(shifted)) == set(read([data]))


def test_tied_tensors_are_read_once():
    data = noise(64)
    digests, size = digests_of([data, data[:8], data.detach()])
    assert digests[0] == digests[2] != digests[1]
    assert size == 72


def aliases():
    data = noise(120)
    matrix = data.view(10, 12)
    dense = [data, matrix.T, data.view(torch.bfloat16), data.view(torch.int32).view(5, 6)]
    return [*dense, matrix[:, 2:9], matrix[:, 2:9].T, data[:0]]


@both_ways
def test_views_with_another_type_or_shape_are_read_once(read, monkeypatch):
    sizes, as_bytes = [], tensor_digest._bytes
    monkeypatch.setattr(tensor_digest, "_bytes", lambda piece: sizes.append(piece.nbytes) or as_bytes(piece))
    assert all_differ(read(aliases()))
    assert sizes == [120, 70]


@pytest.mark.parametrize("sums_on_device", [1, 2048])
@pytest.mark.parametrize(
    ("read", "of_0_7_0"),
    [(on_host, "ed6cba4434516ef1e78f2827b5c13549"), (on_device, "8c0c9df086797d7982ac5f780fb03303")],
)
def test_digests_name_stored_keys_and_so_keep_their_values(read, of_0_7_0, sums_on_device, monkeypatch):
    monkeypatch.setattr(tensor_digest, "SUMS_ON_DEVICE", sums_on_device)
    assert xxhash.xxh3_128_hexdigest(b"".join(read(aliases()))) == of_0_7_0


@both_ways
def test_a_tensor_with_gaps_is_not_copied_whole(read, small_pieces):
    sizes = []

    class Copies(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            result = func(*args, **kwargs or {})
            if not func.is_view and func is not torch.ops.aten.cat.default:  # `cat` joins the sums
                sizes.append(result.nbytes)
            return result

    tensor = noise(4096).view(2, 2048)[:, 1::2]
    with Copies():
        read([tensor])
    assert max(sizes) <= 4 * tensor_digest.PIECE_BYTES


def test_the_random_numbers_of_torch_stay_as_they_are():
    before = torch.get_rng_state()
    on_device([noise(8)])
    assert torch.equal(torch.get_rng_state(), before)


def operations_for(tensors):
    operations = []

    class Counts(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            operations.append(func.overloadpacket.__name__)
            return func(*args, **kwargs or {})

    with Counts():
        on_host(tensors)
    return operations


def test_a_further_name_of_a_tensor_costs_no_operation():
    """An engine inside a program reads each buffer under two names, twice for each `generate` call."""
    data = noise(64)
    assert operations_for([data, data, data]) == operations_for([data])


def test_a_small_dense_tensor_is_neither_permuted_nor_split():
    assert {"permute", "split"}.isdisjoint(operations_for([noise(64).view(8, 8), noise(1)[0]]))
