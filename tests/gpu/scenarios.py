"""What a rank must get right on a CUDA device. test_order.py runs this on kvledger, test_wrong_versions.py on wrong versions."""

import torch

from kvledger.protocol import Job, Kind, Result, StepPlan
from kvledger.worker.selftest import check_round_trip
from tests.support.ranks import BLOCKS, Rank, job

SOURCES, TARGETS, OTHERS = range(4), range(4, 8), range(8, BLOCKS)
SLOW_CYCLES = 300_000_000  # about 0.2 s on a GPU
ROUNDS = 3
"""On a GPU, a lane's first job loads kernels and allocates memory. Both can wait for the whole device, as a fence would."""


def forward(rank: Rank, blocks: range, value: int) -> None:
    """Launch kernels that write these blocks late."""
    torch.cuda._sleep(SLOW_CYCLES)
    for cache in rank.caches.values():
        cache[blocks.start : blocks.stop].fill_(value)


def step(rank: Rank, work: Job, blocks: range, value: int) -> list[Result]:
    """vLLM's hooks and a forward, in vLLM's order. Returns when the job has ended."""
    rank.side.bind(StepPlan(namespace=rank.keys.agreement, jobs=(work,)))
    forward(rank, blocks, value)
    rank.side.start_loads()
    rank.side.submit_stores(forward_failed=False)
    return [report.result for report in rank.reports()]


def store(rank: Rank, value: int) -> list[Result]:
    """The step's forward fills the blocks that the step stores."""
    return step(rank, job(2 * value, Kind.STORE, list(SOURCES), [100 * value + b for b in SOURCES]), SOURCES, value)


def load(rank: Rank, value: int) -> list[Result]:
    """The step's forward writes other blocks."""
    return step(rank, job(2 * value + 1, Kind.LOAD, list(TARGETS), [100 * value + b for b in SOURCES]), OTHERS, -1)


def holds(rank: Rank, blocks: range, value: int) -> bool:
    return all(bool((cache[blocks.start : blocks.stop] == value).all()) for cache in rank.caches.values())


def jobs_between_forwards(rank: Rank) -> None:
    """A store reads after the forward that fills its blocks. A load writes after the last step of the blocks' old owner."""
    for value in range(1, ROUNDS + 1):
        assert store(rank, value) == [Result.DONE], "the store failed"
        forward(rank, range(TARGETS.stop), -1)
        assert load(rank, value) == [Result.DONE], "the load failed"
        assert holds(rank, TARGETS, value), "wrong bytes"


def self_test(rank: Rank) -> None:
    assert check_round_trip(rank.threads, 1 << 20, "tcp")


def copies_beside_the_forward(rank: Rank) -> None:
    """Only on the simulated device. Staged copies have their own streams and page-locked memory, so they overlap a forward."""
    from tests.support.cuda.device import COUNTS

    launched, pageable = torch.cuda.default_stream().launched, COUNTS["pageable copy"]
    assert store(rank, 1) == load(rank, 1) == [Result.DONE], "a job failed"
    assert not torch.cuda.current_stream().query(), "the load waited for the forward of its own step"
    assert torch.cuda.default_stream().launched == launched, "copies ran on the default stream"
    assert COUNTS["pageable copy"] == pageable, "copies used pageable memory"
