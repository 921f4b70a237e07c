"""What a rank must get right on a CUDA device. test_order.py runs this on kvledger, test_wrong_versions.py on wrong versions."""

import itertools

import torch

from kvledger.protocol import Job, Kind, Result, StepPlan
from kvledger.worker.selftest import check_round_trip
from tests.support.ranks import BLOCKS, OBJECT_BYTES, Rank, job

SOURCES, TARGETS, OTHERS = range(4), range(4, 8), range(8, BLOCKS)
SLOW_CYCLES = 300_000_000  # about 0.2 s on a GPU
ROUNDS = 3
"""On a GPU, a lane's first job loads kernels and allocates memory. Both can wait for the whole device, as a fence would."""
_job_ids = itertools.count(1)


def forward(rank: Rank, blocks: range, value: int) -> None:
    """Launch kernels that write these blocks late."""
    torch.cuda._sleep(SLOW_CYCLES)
    for cache in rank.caches.values():
        cache[blocks.start : blocks.stop].fill_(value)


def results(rank: Rank) -> list[Result]:
    """Returns when all jobs have ended."""
    return [report.result for report in rank.reports()]


def step(rank: Rank, jobs: tuple[Job, ...], blocks: range, value: int) -> list[Result]:
    """vLLM's hooks and a forward, in vLLM's order."""
    rank.side.bind(StepPlan(namespace=rank.keys.agreement, jobs=jobs))
    forward(rank, blocks, value)
    rank.side.start_loads()
    rank.side.submit_saves(forward_failed=False)
    rank.confirm(*jobs)
    return results(rank)


def store_job(value: int) -> Job:
    return job(next(_job_ids), Kind.STORE, list(SOURCES), [100 * value + b for b in SOURCES])


def load_job(value: int) -> Job:
    return job(next(_job_ids), Kind.LOAD, list(TARGETS), [100 * value + b for b in SOURCES])


def store(rank: Rank, value: int) -> list[Result]:
    """The step's forward fills the blocks that the step stores."""
    return step(rank, (store_job(value),), SOURCES, value)


def load(rank: Rank, value: int) -> list[Result]:
    """The step's forward writes other blocks."""
    return step(rank, (load_job(value),), OTHERS, -1)


def holds(rank: Rank, blocks: range, value: int) -> bool:
    return all(bool((cache[blocks.start : blocks.stop] == value).all()) for cache in rank.caches.values())


def assert_stored(rank: Rank, value: int) -> None:
    assert load(rank, value) == [Result.DONE], "the load failed"
    assert holds(rank, TARGETS, value), "wrong bytes"


def jobs_between_forwards(rank: Rank) -> None:
    """A store reads after the forward that fills its blocks. A load writes after the last step of the blocks' old owner."""
    for value in range(1, ROUNDS + 1):
        assert store(rank, value) == [Result.DONE], "the store failed"
        forward(rank, range(TARGETS.stop), -1)
        assert_stored(rank, value)


def store_without_a_forward(rank: Rank) -> None:
    """A step may compute nothing, and store blocks that an earlier step's forward has yet to fill."""
    forward(rank, SOURCES, 1)
    rank.side.bind(StepPlan(namespace=rank.keys.agreement, jobs=(save := store_job(1),), forward=False))
    rank.side.start_loads()
    rank.side.submit_saves(forward_failed=False)
    rank.confirm(save)
    assert results(rank) == [Result.DONE], "the store failed"
    assert_stored(rank, 1)


def store_beside_a_load(rank: Rank) -> None:
    """Such a step has two fences, and the store needs the later fence."""
    assert store(rank, 1) == [Result.DONE], "the store failed"
    assert step(rank, (load_job(1), store_job(2)), SOURCES, 2) == [Result.DONE] * 2, "a job failed"
    assert_stored(rank, 2)


def store_after_a_failed_forward(rank: Rank) -> None:
    """The forward has launched only some of its kernels. The store never replaces an object, so it must get none."""
    rank.side.bind(StepPlan(namespace=rank.keys.agreement, jobs=(save := store_job(1),)))
    forward(rank, SOURCES[:1], 1)
    rank.side.submit_saves(forward_failed=True)
    rank.confirm(save)  # the rank must not rely on the verdict alone
    results(rank)
    assert store(rank, 1) == [Result.DONE], "the second store failed"
    assert_stored(rank, 1)


def self_test(rank: Rank) -> None:
    """vLLM's own stream may still be filling the cache."""
    forward(rank, range(BLOCKS), 5)
    assert check_round_trip(rank.threads, 1 << 20, "tcp")
    assert holds(rank, range(BLOCKS), 5), "wrong bytes"


def copies_beside_the_forward(rank: Rank) -> None:
    """Only on the simulated device. Staged copies have their own streams and page-locked memory, so they overlap a forward."""
    from tests.support.cuda.device import pageable_bytes

    launched, pageable = torch.cuda.default_stream().launched, pageable_bytes.value
    assert store(rank, 1) == load(rank, 1) == [Result.DONE], "a job failed"
    assert not torch.cuda.current_stream().query(), "the load waited for the forward of its own step"
    assert torch.cuda.default_stream().launched == launched, "copies ran on the default stream"
    assert pageable_bytes.value - pageable < OBJECT_BYTES, "copies used pageable memory"
