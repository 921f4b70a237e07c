import random
import threading

import numpy as np
import pytest

from kvledger.secret import Secret
from kvledger.worker.memory.sealing import SEAL_BYTES
from kvledger.worker.transfer import codec
from kvledger.worker.transfer.codec import LEAST_BYTES, Sealers, open_object

SECRET = Secret(random.Random(0).randbytes(32))


def objects(count):
    """The even objects compress."""
    plain = np.random.default_rng(0).integers(0, 256, (count, LEAST_BYTES), np.uint8)
    plain[::2, 1::2] = 63
    targets = np.zeros((count, LEAST_BYTES + SEAL_BYTES), np.uint8)
    return [(f"key{number}", plain[number], targets[number]) for number in range(count)]


@pytest.mark.parametrize("compress", [False, True])
@pytest.mark.parametrize(("threads", "count"), [(1, 3), (2, 1), (2, 7), (8, 5)])
def test_each_object_opens_under_its_own_key_with_the_size_that_was_returned(threads, count, compress):
    pool, given, row = Sealers(threads, compress=compress), objects(count), np.empty(LEAST_BYTES, np.uint8)
    sizes = pool.seal(SECRET, given)
    pool.close()
    assert [size < LEAST_BYTES for size in sizes] == [compress and number % 2 == 0 for number in range(count)]
    for (key, _, target), (_, plain, _), size in zip(given, objects(count), sizes, strict=True):
        assert open_object(SECRET, key, target[:size], row)
        assert np.array_equal(row, plain)


def test_an_error_is_raised_only_when_the_other_threads_have_left_the_rows(monkeypatch):
    has_failed, has_returned, order = threading.Event(), threading.Event(), []

    def seal(_secret, key, _plain, _target):
        if key == "key0":
            has_failed.set()
            raise MemoryError
        assert has_failed.wait(30)
        has_returned.wait(0.2)  # a caller that does not wait gets ahead here
        order.append("other thread")

    monkeypatch.setattr(codec, "seal", seal)
    pool = Sealers(2, compress=False)
    with pytest.raises(MemoryError):
        pool.seal(SECRET, objects(2))
    order.append("caller")
    has_returned.set()
    pool.close()
    assert order == ["other thread", "caller"]
