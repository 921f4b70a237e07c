"""kvledger with the faults of a scenario (named by ``STORE_FAULTS``) in its ranks' store clients."""

import os
from functools import partial

from conformance.event_traces.scenarios import FAULTS_OF, MANY_CALLS, Scenario, by_name
from harness.faults import Fault
from harness.faulty_connector import LostReplyError, WrappedParts, connect_slow_store
from kvledger.connector import MooncakeLedgerConnector


def scripted(scenario: Scenario, rank: int) -> list[Fault]:
    """The faults of one rank's client."""
    return [
        Fault(
            operation=f.operation,
            call=call,
            code=f.code,
            error=LostReplyError("scripted") if f.code is None else None,
            positions=frozenset(f.positions) or None,
        )
        for f in scenario.faults
        if f.rank in (None, rank)
        for call in range(f.first, MANY_CALLS, f.every)
    ]


def _faults(name: str) -> list[Fault]:
    return scripted(by_name(os.environ[FAULTS_OF]), int(name.removeprefix("rank")))


class FaultyConnector(MooncakeLedgerConnector):
    """The connector itself; only its ranks' clients lie now and then."""

    parts = WrappedParts(connect_store=partial(connect_slow_store, faults=_faults))
