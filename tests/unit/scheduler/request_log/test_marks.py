import hashlib
import random
from array import array

import numpy as np
import pytest

from kvledger.scheduler.request_log import marks
from kvledger.scheduler.request_log.ids import Ids
from kvledger.scheduler.request_log.marks import choose_windows, marks_of

TEXT = random.Random(0).choices(range(260_000), k=64_000)


def windows(tokens, first=0, key=b"key"):
    rows = choose_windows(tokens, first, key)
    return {position: window for window, position in rows.tolist()}


@pytest.mark.parametrize("storage", [list, tuple, lambda tokens: array("i", tokens), lambda tokens: array("q", tokens)])
def test_a_text_keeps_its_windows_wherever_and_however_it_is_stored(storage):
    alone = windows(TEXT)
    moved = windows(storage([0] * 13 + TEXT), 13)
    assert moved == {position + 13: window for position, window in alone.items()}
    assert len(alone) == pytest.approx(1000, rel=0.1)


def test_a_changed_token_changes_only_the_32_windows_that_have_it():
    changed = [token + 1 if position % 100 == 0 else token for position, token in enumerate(TEXT)]
    different = windows(TEXT).items() ^ windows(changed).items()
    assert {position % 100 for position, _ in different} == set(range(32))


def test_another_key_chooses_other_windows():
    assert len(windows(TEXT).keys() & windows(TEXT, key=b"other").keys()) < 40


def test_a_mark_shows_neither_its_hash_nor_its_exact_position():
    rows = choose_windows(TEXT, 0, b"key")
    one, other = (np.frombuffer(marks_of([rows], Ids(key, ""))[0], "<u8").tolist() for key in (b"key", b"other"))
    assert [mark % 2**24 for mark in one] == [position // 32 * 32 for position in rows[:, 1].tolist()]
    assert set(one).isdisjoint(other)


@pytest.mark.parametrize(("period", "most"), [(1, 1), (2, 999)])
def test_a_text_that_repeats_itself_gets_few_marks(period, most):
    counts = [len(windows(TEXT[first : first + period] * (8000 // period))) for first in range(400)]
    assert max(counts) == most


@pytest.mark.parametrize("first", [69, 100, 200])
def test_less_than_a_window_has_no_mark(first):
    assert windows(TEXT[:100], first) == {}


def test_no_request_has_no_marks():
    assert marks_of([], Ids(b"key", "")) == []


@pytest.mark.parametrize("piece_tokens", [marks.PIECE_TOKENS, 37])
@pytest.mark.parametrize(
    ("prompts", "digest"),
    [
        pytest.param([(TEXT, 0)], "e1c2fe28d8e770bd", id="long"),
        pytest.param([(TEXT, first) for first in (1, 97, 50_000)], "5fd609f4630bd8a2", id="behind a hit"),
        pytest.param([(TEXT[n : n + n % 50], 0) for n in range(5000)], "ed30b2b591f56f10", id="short"),
        pytest.param([(TEXT[n : n + 1 + n % 3] * 100, n % 9) for n in range(1000)], "b5d949b3babd8eda", id="repeated"),
        pytest.param([([token * 1000 for token in TEXT], 0)], "c4fbfb3b2c349f50", id="large tokens"),
    ],
)
def test_the_marks_equal_those_in_older_records(monkeypatch, prompts, digest, piece_tokens):
    """`kvledger explain` compares the records of several releases. The digests are from the compiled loop of commit 6ed2f465."""
    monkeypatch.setattr(marks, "PIECE_TOKENS", piece_tokens)
    written = marks_of([choose_windows(tokens, first, b"key") for tokens, first in prompts], Ids(b"key", ""))
    assert hashlib.sha256(b"|".join(written)).hexdigest()[:16] == digest
