"""`Poll` on the real rank side, and the twins of the model's wrong polls. A rank without layers fails each job at once."""

from collections.abc import Iterator
from unittest import mock

import pytest

from conformance.refinement.world import KEYS
from kvledger.metadata import LedgerWorkerMetadata
from kvledger.protocol import Kind
from kvledger.worker.side import RankSide, StepResults
from tests.integration.conftest import store  # noqa: F401 - a fixture
from tests.support.ranks import Rank, job

COLLECT = RankSide.collect
RIGHT = {"finished": {"a", "b"}, "bad blocks": {2, 3}, "reported": [1, 2, 3]}


@pytest.fixture
def rank(store) -> Iterator[Rank]:  # noqa: F811
    made = Rank(store, KEYS, layers=0)
    yield made
    made.side.close()


def output_of_polls(rank: Rank) -> dict[str, object]:
    """A store and two loads end, each before a poll. As in vLLM, only a poll that finds a load asks for reports."""
    side, finished, bad, held = rank.side, set(), set(), LedgerWorkerMetadata.of([], [])
    loads = [job(n, Kind.LOAD, [n], [n], reply_to=request) for n, request in ((2, "a"), (3, "b"))]
    for one in (job(1, Kind.STORE, [1], [1]), *loads):
        rank.submit(one)
        side.collect()
        ended = side.take_finished_loads()
        finished |= ended
        bad |= side.take_bad_blocks()
        if ended:
            held = held.aggregate(LedgerWorkerMetadata.of(side.take_reports(), side.take_copied()))
    return {"finished": finished, "bad blocks": bad, "reported": sorted(r.job_id for r in held.reports())}


def test_polls_tell_each_job_once_and_each_load_with_its_failure(rank):
    assert output_of_polls(rank) == RIGHT


def collect_without_failures(side: RankSide) -> None:
    COLLECT(side)
    side.take_bad_blocks()


def collect_afresh(side: RankSide) -> None:
    side._results = StepResults()
    COLLECT(side)


@pytest.mark.parametrize(
    ("swap", "wrong"),
    [
        ((RankSide, "collect", collect_without_failures), {"bad blocks": set()}),
        ((RankSide, "collect", collect_afresh), {"reported": [2, 3]}),
        ((LedgerWorkerMetadata, "aggregate", lambda _self, other: other), {"reported": [3]}),
    ],
    ids=["poll-without-failure", "poll-loses-stores", "poll-replaces-reports"],
)
def test_a_wrong_poll_is_seen(rank, swap, wrong):
    with mock.patch.object(*swap):
        assert output_of_polls(rank) == RIGHT | wrong
