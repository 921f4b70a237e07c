import gc
import random
from array import array

import numpy as np
import pytest

from kvledger.scheduler.record.ids import Ids
from kvledger.scheduler.record.marks import Marker, marks_of

TEXT = random.Random(0).choices(range(260_000), k=64_000)


@pytest.fixture(scope="module")
def marker():
    return Marker()


def windows(marker, tokens, first=0, key=b"key"):
    rows = marker.windows(tokens, first, key)
    return dict(zip(rows[1::2], rows[::2], strict=True))


@pytest.mark.parametrize("storage", [list, tuple, lambda tokens: array("i", tokens), lambda tokens: array("q", tokens)])
def test_a_text_keeps_its_windows_wherever_and_however_it_is_stored(marker, storage):
    alone = windows(marker, TEXT)
    moved = windows(marker, storage([0] * 13 + TEXT), 13)
    assert moved == {position + 13: window for position, window in alone.items()}
    assert len(alone) == pytest.approx(1000, rel=0.1)


def test_a_changed_token_changes_only_the_32_windows_that_have_it(marker):
    changed = [token + 1 if position % 100 == 0 else token for position, token in enumerate(TEXT)]
    different = windows(marker, TEXT).items() ^ windows(marker, changed).items()
    assert {position % 100 for position, _ in different} == set(range(32))


def test_another_key_chooses_other_windows(marker):
    assert len(windows(marker, TEXT).keys() & windows(marker, TEXT, key=b"other").keys()) < 40


def test_a_mark_shows_neither_its_hash_nor_its_exact_position(marker):
    rows = marker.windows(TEXT, 0, b"key")
    one, other = (np.frombuffer(marks_of([rows], Ids(key, ""))[0], "<u8").tolist() for key in (b"key", b"other"))
    assert [mark % 2**24 for mark in one] == [position // 32 * 32 for position in rows[1::2]]
    assert set(one).isdisjoint(other)


@pytest.mark.parametrize(("period", "most"), [(1, 1), (2, 999)])
def test_a_text_that_repeats_itself_gets_few_marks(marker, period, most):
    counts = [len(windows(marker, TEXT[first : first + period] * (8000 // period))) for first in range(400)]
    assert max(counts) == most


@pytest.mark.parametrize("first", [69, 100, 200])
def test_less_than_a_window_has_no_mark(marker, first):
    assert windows(marker, TEXT[:100], first) == {}


def test_compiled_code_can_be_freed(marker):
    for _ in range(10):
        assert windows(Marker(), TEXT[:999]) == windows(marker, TEXT[:999])
        gc.collect(0)
