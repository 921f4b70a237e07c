"""Staged stores: blocks are free once they are copied, and neither earlier nor for what is sent afterwards."""

from typing import Any

import pytest

from harness.faults import Gate
from kvledger.protocol import Kind, Result
from tests.support.limits import HANG_S
from tests.support.processes import wait_until
from tests.support.ranks import Rank, job, same_block

BLOCKS = [0, 1, 2, 3]


def hold_copies(rank: Rank, block: int) -> Gate:
    """Hold the rank's copy of this block before the copy begins."""
    gate, (one_pass,) = Gate(), rank.threads.save.context.objects.one_pass.values()
    save = one_pass.save

    def held(blocks: list[int], *rest: Any) -> None:
        if block in blocks:
            gate.pass_through()
        save(blocks, *rest)

    one_pass.save = held
    return gate


@pytest.mark.parametrize(("slot", "lost"), [("256KiB", BLOCKS), ("64KiB", [3])], ids=["one slot", "four slots"])
def test_a_copy_that_ends_after_its_job_was_given_up_is_thrown_away(make_rank, slot, lost):
    """Model: mutants copied-told-before-copy and given-up-copy-is-sent."""
    rank, reader = make_rank(seed=3, transfer_timeout_s=0.2, max_batch_bytes=slot), make_rank(seed=4)
    held = hold_copies(rank, BLOCKS[-1])
    rank.submit(job(1, Kind.STORE, BLOCKS, BLOCKS))
    assert held.reached.wait(HANG_S)
    results = rank.collect()
    assert results.copied == []
    while not results.reports:
        rank.side.wait_idle(0.01)
        results = rank.collect()
    assert [r.result for r in results.reports] == [Result.INDETERMINATE]
    rank.overwrite(BLOCKS)
    held.open()
    wait_until(lambda: not rank.threads.running())

    assert [r.result for r in rank.run(job(2, Kind.STORE, [5], [5]))] == [Result.DONE]
    assert [r.result for r in reader.run(job(1, Kind.LOAD, lost, lost))] == [Result.FAILED]
    reader.run(job(2, Kind.LOAD, [5], [5]))
    assert same_block(reader, 5, rank, 5)


@pytest.mark.parametrize("num_blocks", [18, 33])
def test_a_pool_that_just_fits_a_request_stores_all_of_it(engines, num_blocks):
    engine = engines(num_blocks=num_blocks)
    engine.serve("a", list(range(62)), max_tokens=1)
    engine.assert_right()
    assert len(engine.stored_keys()) == 15
