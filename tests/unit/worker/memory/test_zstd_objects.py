"""Format 3: the same bits come back, and damaged data is refused within the row."""

import numpy as np
import pytest
import torch
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from kvledger.keys import CHECKED, COMPRESSED, Form, Heads, KeySpace
from kvledger.worker.memory.zstd_objects import decompress
from tests.support.zstd import compress

KV = torch.randn(4096, generator=torch.Generator().manual_seed(0)).bfloat16().view(torch.uint8).numpy()


@given(st.binary(min_size=1, max_size=64), st.integers(1, 200))
def test_any_object_comes_back_and_never_grows(pattern, times):
    row = np.frombuffer(pattern * times, np.uint8).copy()
    size = compress(row)
    row[size:] = 0xAA
    assert size <= len(row)
    assert decompress(row, size)
    assert row.tobytes() == pattern * times


def test_bf16_values_shrink_and_have_the_documented_layout():
    row = KV.copy()
    size = compress(row)
    assert size < 0.72 * len(KV)
    assert row[:4096].tobytes() == KV[0::2].tobytes()
    assert zstandard.decompress(row[4096:size].tobytes(), max_output_size=4096) == KV[1::2].tobytes()


@given(st.integers(-900, len(KV) + 9), st.dictionaries(st.integers(0, len(KV) - 1), st.integers(0, 255)))
def test_damaged_data_raises_nothing_and_stays_within_its_row(size, damage):
    memory = np.full(3 * len(KV), 7, np.uint8)
    row = memory[len(KV) : -len(KV)]
    row[:] = KV
    compress(row)
    row[list(damage)] = list(damage.values())
    assert decompress(row, size) in (True, False)
    assert (memory[: len(KV)] == 7).all()
    assert (memory[-len(KV) :] == 7).all()


@pytest.mark.parametrize("odd_bytes", [100, 64 << 20], ids=["too few", "a large window"])
def test_a_frame_of_another_object_is_refused(odd_bytes):
    frame = np.frombuffer(zstandard.compress(bytes(odd_bytes)), np.uint8)
    row = KV.copy()
    row[4096 : 4096 + len(frame)] = frame
    assert not decompress(row, 4096 + len(frame))


def test_only_a_compressing_engine_of_the_same_size_reads_format_3():
    def forms(number):
        return set(KeySpace(namespace="n", heads=Heads(2, 1), format=number, reads_old=True).forms(1))

    assert forms(COMPRESSED) == forms(CHECKED) | {Form(COMPRESSED)}
    assert {form.format for form in forms(CHECKED)} == {1, 2}
