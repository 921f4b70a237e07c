import random
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import numpy as np
import pytest

from kvledger.secret import Secret
from kvledger.worker.memory.encryption import ENCRYPTION_BYTES
from kvledger.worker.transfer import codec
from kvledger.worker.transfer.codec import LEAST_BYTES, Encryptors, decrypt_object
from tests.support.limits import HANG_S

SECRET = Secret(random.Random(0).randbytes(32))


def objects(count):
    """The even objects compress."""
    plain = np.random.default_rng(0).integers(0, 256, (count, LEAST_BYTES), np.uint8)
    plain[::2, 1::2] = 63
    targets = np.zeros((count, LEAST_BYTES + ENCRYPTION_BYTES), np.uint8)
    return [(f"key{number}", plain[number], targets[number]) for number in range(count)]


@pytest.mark.parametrize("compress", [False, True])
@pytest.mark.parametrize(("threads", "count"), [(1, 3), (2, 1), (2, 7), (8, 5)])
def test_each_object_opens_under_its_own_key_with_the_size_that_was_returned(threads, count, compress):
    pool, given, row = Encryptors(threads, compress=compress), objects(count), np.empty(LEAST_BYTES, np.uint8)
    sizes = pool.encrypt(SECRET, given)
    pool.close()
    assert [size < LEAST_BYTES for size in sizes] == [compress and number % 2 == 0 for number in range(count)]
    for (key, _, target), (_, plain, _), size in zip(given, objects(count), sizes, strict=True):
        assert decrypt_object(SECRET, key, target[:size], row)
        assert np.array_equal(row, plain)


def test_an_error_is_raised_only_when_the_other_threads_have_left_the_rows(monkeypatch):
    has_failed, has_returned, order = threading.Event(), threading.Event(), []

    def encrypt(_secret, key, _plain, _target):
        if key == "key0":
            has_failed.set()
            raise MemoryError
        assert has_failed.wait(HANG_S)
        has_returned.wait(0.2)  # a caller that does not wait gets ahead here
        order.append("other thread")

    monkeypatch.setattr(codec, "encrypt", encrypt)
    pool = Encryptors(2, compress=False)
    with pytest.raises(MemoryError):
        pool.encrypt(SECRET, objects(2))
    order.append("caller")
    has_returned.set()
    pool.close()
    assert order == ["other thread", "caller"]


@pytest.mark.parametrize(
    ("threads", "count", "size", "parts"),
    [(1, 2, 8, [2]), (2, 5, 8, [2, 3]), (8, 5, 8, [1, 1, 1, 2]), (4, 1, 16, [1]), (4, 5, 4, [2, 3]), (4, 2, 1, [2])],
)
def test_each_thread_that_takes_part_gets_an_object_and_enough_bytes(monkeypatch, threads, count, size, parts):
    monkeypatch.setattr(codec, "LEAST_BYTES", 8)
    pool, seen, row = Encryptors(threads, compress=False), [], np.zeros(size, np.uint8)
    monkeypatch.setattr(pool, "_encrypt_each", lambda _secret, part: seen.append(len(part)) or [])
    pool.encrypt(SECRET, [("key", row, row)] * count)
    pool.close()
    assert sorted(seen) == parts


@pytest.mark.parametrize(("threads", "others"), [(2, 1), (3, 2), (8, 3)])
def test_the_caller_counts_as_one_of_the_threads(monkeypatch, threads, others):
    monkeypatch.setattr(codec, "ThreadPoolExecutor", executor := Mock())
    Encryptors(threads, compress=False)
    executor.assert_called_once_with(others, "kvledger-encrypt")


def test_closing_does_not_wait_for_a_thread_that_encrypts(monkeypatch):
    pool, has_begun, is_closed = Encryptors(2, compress=False), threading.Barrier(3, timeout=HANG_S), threading.Event()
    monkeypatch.setattr(codec, "encrypt", lambda *_: (has_begun.wait(), is_closed.wait(HANG_S))[1])
    with ThreadPoolExecutor(1) as caller:
        saw_it_closed = caller.submit(pool.encrypt, SECRET, objects(2))
        has_begun.wait()
        pool.close()
        is_closed.set()
    assert saw_it_closed.result() == [True, True]
