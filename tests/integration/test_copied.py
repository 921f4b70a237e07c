"""Staged stores: blocks are free once they are copied, and neither earlier nor for what is sent afterwards."""

from typing import Any

import pytest
import torch

from demo.faults import Fault, Gate
from kvledger.protocol import Copied, Kind, Result
from tests.support.ranks import Rank, job, same_block

BLOCKS = [0, 1, 2, 3]


def hold_copies(rank: Rank) -> Gate:
    """Hold the rank's copies of blocks before they begin."""
    gate, layout = Gate(), threads(rank).store.context.layouts[0]
    gather = layout.gather

    def held(*args: Any) -> None:
        gate.pass_through()
        gather(*args)

    layout.gather = held
    return gate


def threads(rank: Rank) -> Any:
    return rank.side._threads


def overwrite(rank: Rank) -> None:
    """Other requests have the blocks now."""
    for cache in rank.caches.values():
        cache[BLOCKS] = -1.0


def test_blocks_may_be_overwritten_while_the_store_is_still_busy_with_what_they_held(make_rank):
    rank, reader = make_rank(seed=3), make_rank()
    original = {n: t.clone() for n, t in rank.caches.items()}
    held = Gate()
    rank.client.add(Fault(operation="put", call=1, gate=held))

    rank.submit(job(1, Kind.STORE, BLOCKS, BLOCKS))
    assert held.reached.wait(10)
    rank.side.collect()
    assert (rank.side.take_copied(), rank.side.take_reports()) == ([Copied(job_id=1, ranks=(0,))], [])
    overwrite(rank)
    held.open()

    assert [r.result for r in rank.reports()] == [Result.DONE]
    assert rank.side.take_copied() == []
    reader.run(job(1, Kind.LOAD, BLOCKS, BLOCKS))
    assert all(torch.equal(reader.caches[n][:4], original[n][:4]) for n in original)


def test_a_rank_does_not_say_so_before_it_has_read_them(make_rank):
    """Model: mutant copied-told-before-copy."""
    rank = make_rank(seed=3)
    held = hold_copies(rank)
    rank.submit(job(1, Kind.STORE, BLOCKS, BLOCKS))
    assert held.reached.wait(10)
    rank.side.collect()
    assert rank.side.take_copied() == []
    held.open()
    assert [r.result for r in rank.reports()] == [Result.DONE]


def test_a_copy_that_ends_after_its_job_was_given_up_is_thrown_away(make_rank):
    """Model: mutant given-up-copy-is-sent."""
    rank, reader = make_rank(seed=3, transfer_timeout_s=0.2), make_rank(seed=4)
    held = hold_copies(rank)
    rank.submit(job(1, Kind.STORE, BLOCKS, BLOCKS))
    assert held.reached.wait(10)
    while not (reports := rank.side.take_reports()):
        rank.side.wait_idle(0.01)
        rank.side.collect()
    assert [r.result for r in reports] == [Result.INDETERMINATE]
    overwrite(rank)
    held.open()
    while threads(rank).running():
        rank.side.wait_idle(0.01)

    assert [r.result for r in rank.run(job(2, Kind.STORE, [5], [5]))] == [Result.DONE]
    assert [r.result for r in reader.run(job(1, Kind.LOAD, BLOCKS, BLOCKS))] == [Result.FAILED]
    reader.run(job(2, Kind.LOAD, [5], [5]))
    assert same_block(reader, 5, rank, 5)


@pytest.mark.parametrize("num_blocks", [18, 33])
def test_a_pool_that_just_fits_a_request_stores_all_of_it(engines, num_blocks):
    engine = engines(num_blocks=num_blocks)
    engine.add("a", list(range(62)), max_tokens=1)
    engine.run_to_idle()
    engine.assert_right()
    assert len(engine.stored_keys()) == 15
