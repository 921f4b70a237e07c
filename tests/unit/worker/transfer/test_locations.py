"""One call to the master serves the pieces of many loads."""

import weakref

from kvledger.protocol import Kind
from kvledger.worker.transfer.store import locations
from tests.support.ledgers import make_job


class Answer(set):
    """The keys of one call."""


def keys_of(job):
    return [f"{job.job_id}.{block}" for block in job.block_ids]


class Rank:
    def __init__(self, *sizes, **fields):
        self.locations, self.calls = locations.Locations(), []
        for job_id, size in enumerate(sizes, 1):
            self.locations.open(
                make_job(job_id, Kind.LOAD, block_ids=tuple(range(size)), hashes=(b"h",) * size, **fields)
            )

    def locate(self, keys):
        self.calls.append(len(set(keys)))
        return Answer(keys)

    def piece(self, job_id, *blocks):
        keys = [f"{job_id}.{block}" for block in blocks]
        answer = self.locations.of(job_id, keys, self.locate, keys_of)
        assert answer.issuperset(keys)
        return answer


def test_the_first_piece_asks_for_all_waiting_loads():
    rank = Rank(4, 2, 2)
    for piece in ((1, 0, 1), (3, 0, 1), (1, 2, 3), (2, 0, 1)):
        rank.piece(*piece)
    assert rank.calls == [8]


def test_a_call_has_a_limit_and_each_piece_gets_one_answer_for_all_its_keys(monkeypatch):
    monkeypatch.setattr(locations, "KEYS_PER_CALL", 9)
    rank = Rank(8, 8, 8, 8, 8)
    for first in range(0, 40, 2):
        rank.piece(1 + first // 8, first % 8, first % 8 + 1)
    assert max(rank.calls) <= 9
    assert len(rank.calls) == 6


def test_a_load_that_has_ended_is_not_asked_for_and_keeps_no_memory_mapped():
    rank = Rank(2, 2, 4)
    rank.locations.close(3)
    answer = weakref.ref(rank.piece(1, 0))
    rank.locations.close(1)
    assert answer() is not None
    rank.locations.close(2)
    assert answer() is None
    rank.piece(2, 1)  # a thread of a load that was given up
    assert rank.calls == [4, 1]


def test_a_load_of_other_forms_asks_for_each_piece():
    rank = Rank(2, forms=((2, 4), (2, 4)))
    rank.piece(1, 0)
    rank.piece(1, 1)
    assert rank.calls == [1, 1]


def test_a_long_load_asks_for_each_key_once():
    rank = Rank(2000)
    for first in range(0, 2000, 100):
        rank.piece(1, *range(first, first + 100))
    assert rank.calls == [100] * 20
