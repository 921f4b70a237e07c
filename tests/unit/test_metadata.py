"""What ranks say arrives at the scheduler side as it was said, however many they are."""

import functools
import pickle

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvledger.errors import ProtocolError
from kvledger.metadata import LedgerMetadata, LedgerWorkerMetadata
from kvledger.protocol import Copied, Kind, Report, Result

JOBS = st.integers(1, 4)
ENDS = st.sampled_from([(Result.DONE, ()), (Result.FAILED, (0,)), (Result.FAILED, (0, 1)), (Result.DROPPED, (0, 1))])
SAID = st.tuples(st.lists(st.tuples(JOBS, ENDS)), st.lists(JOBS), st.sampled_from([frozenset(), frozenset(Kind)]))
"""What one rank says with a step. The same job may be there twice: whether that is right is the ledger's question."""


@given(st.lists(SAID, min_size=1, max_size=4))
def test_nothing_is_lost_or_added_on_the_way(ranks):
    parts = [
        LedgerWorkerMetadata.of(
            [Report(job_id=j, ranks=(rank,), result=result, bad=bad) for j, (result, bad) in ended],
            [Copied(job_id=j, ranks=(rank,)) for j in copied],
            over,
        )
        for rank, (ended, copied, over) in enumerate(ranks)
    ]

    told = functools.reduce(LedgerWorkerMetadata.aggregate, [pickle.loads(pickle.dumps(part)) for part in parts])

    reports = [(r.job_id, k, r.result, r.bad) for r in told.reports() for k in r.ranks]
    assert sorted(reports) == sorted((j, k, *end) for k, (ended, _, _) in enumerate(ranks) for j, end in ended)
    assert sorted((c.job_id, k) for c in told.copied() for k in c.ranks) == sorted(
        (j, k) for k, (_, copied, _) in enumerate(ranks) for j in copied
    )
    assert told.dead_kinds == frozenset().union(*(over for _, _, over in ranks))


def test_ranks_that_say_the_same_are_one_report():
    parts = [LedgerWorkerMetadata.of([Report(job_id=7, ranks=(k,), result=Result.DONE)], []) for k in range(64)]
    told = functools.reduce(LedgerWorkerMetadata.aggregate, parts)
    assert told.reports() == [Report(job_id=7, ranks=tuple(range(64)), result=Result.DONE)]


def test_another_connectors_words_are_refused():
    with pytest.raises(ProtocolError, match="cannot aggregate with LedgerMetadata"):
        LedgerWorkerMetadata.of([], []).aggregate(LedgerMetadata(None))
