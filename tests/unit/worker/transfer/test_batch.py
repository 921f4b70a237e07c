"""A job while it runs: what it keeps of the store's answers, and of its pieces."""

from types import SimpleNamespace
from typing import Any

import pytest

from kvledger.mooncake.codes import Code
from kvledger.protocol import Kind, Result
from kvledger.worker.transfer.batch import JobRun
from tests.support.ledgers import make_job
from tests.unit.worker.ranks import PASSED


def make_run(*positions: int, **fields: Any) -> JobRun:
    group: Any = SimpleNamespace(positions=positions)
    return JobRun(make_job(1, Kind.LOAD), PASSED, [], [group], **fields)


def test_one_answer_that_says_the_store_is_down_counts_for_the_whole_job():
    run = make_run(0, 1)
    run.note(0, Result.UNAVAILABLE, Code.RPC_FAIL)
    run.note(1, Result.DONE, 0)
    assert (run.store_down, run.outcome.close()) == (True, (Result.UNAVAILABLE, (0,)))


@pytest.mark.parametrize("mark", ["store_down", "given_up"])
def test_a_later_piece_does_not_erase_the_mark_of_an_earlier_piece(mark):
    run = make_run(0, 1)
    run.absorb(make_run(0, **{mark: True}))
    run.absorb(make_run(1))
    assert getattr(run, mark)


@pytest.mark.parametrize(("absent", "result"), [({0, 1}, Result.DONE), ({1}, Result.FAILED)])
def test_an_unproven_position_fails_the_job_unless_it_only_lacks_a_file(absent, result):
    run = make_run(0, 1, 2)
    run.absorb(make_run(0, 1, absent=absent))
    assert (run.outcome.result, run.outcome.unproven) == (result, {0, 1, 2})


def test_the_prefetched_positions_of_all_pieces_add_up():
    run = make_run(0, 1)
    for position in (0, 1):
        run.absorb(make_run(position, prefetched={position}))
    assert run.prefetched == {0, 1}
