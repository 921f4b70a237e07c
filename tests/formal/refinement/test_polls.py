"""`Poll` on the real rank side. A rank without layers fails each job at once."""

from collections.abc import Iterator
from types import SimpleNamespace
from unittest import mock

import pytest
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorRole

from conformance.refinement.world import KEYS
from kvledger.connector import MooncakeLedgerConnector
from kvledger.metadata import LedgerWorkerMetadata
from kvledger.protocol import Kind
from kvledger.worker.side import RankSide
from tests.integration.conftest import store  # noqa: F401 - a fixture
from tests.support.ranks import Rank, job

RIGHT = {"finished": {"a", "b"}, "bad blocks": {2, 3}, "reported": [1, 2, 3]}


@pytest.fixture
def rank(store) -> Iterator[Rank]:  # noqa: F811
    made = Rank(store, KEYS, layers=0)
    yield made
    made.side.close()


def connector_of(side: RankSide) -> MooncakeLedgerConnector:
    """The real hooks in front of this rank."""
    with (
        mock.patch.object(KVConnectorBase_V1, "__init__", return_value=None),
        mock.patch("kvledger.connector.Sides", return_value=SimpleNamespace(rank=side, obstacle=None)),
    ):
        return MooncakeLedgerConnector(None, KVConnectorRole.WORKER, None)


def output_of_polls(rank: Rank) -> dict[str, object]:
    """A store and two loads end, each before a poll. As in vLLM, only a poll that finds a load asks for reports."""
    connector = connector_of(rank.side)
    finished, bad, held = set(), set(), LedgerWorkerMetadata.of([], [])
    loads = [job(n, Kind.LOAD, [n], [n], reply_to=request) for n, request in ((2, "a"), (3, "b"))]
    for one in (job(1, Kind.STORE, [1], [1]), *loads):
        rank.submit(one)
        ended = connector.get_transfer_results(set()).finished_recving
        bad |= connector.get_block_ids_with_load_errors()
        if ended:
            finished |= ended
            held = held.aggregate(connector.build_connector_worker_meta())
    return {"finished": finished, "bad blocks": bad, "reported": sorted(r.job_id for r in held.reports())}


def test_polls_tell_each_job_once_and_each_load_with_its_failure(rank):
    assert output_of_polls(rank) == RIGHT
