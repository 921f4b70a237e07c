"""A store that is full is in its normal state: saving goes on, and what is youngest stays."""

import pytest

from bench import pressure
from harness.faults import Fault
from kvledger.mooncake.codes import Code
from tests.support.live import PROMPT

pytestmark = pytest.mark.mooncake_interface

FORWARD_S = 0.03
"""Long enough for the store to keep up while other tests have the CPU: what a request has not stored in time is not stored."""


def test_bursts_into_a_store_that_evicts_are_all_stored_and_the_youngest_prompts_are_there():
    """Four times as much as the store holds (cases that a pause after each refusal left at a third, and at none)."""
    outcome = pressure.fill("kvledger", pressure.FULL, pressure.BURST, FORWARD_S)
    assert outcome.stored > 90
    assert outcome.hits[-1] > 50


def test_what_was_refused_is_stored_by_the_next_request_and_holds_up_no_other(engines):
    engine = engines(refused_retry_s=0.0, retry_backoff_s=60.0)
    engine.clients["rank0"].add(Fault(operation="put", call=1, code=int(Code.NO_AVAILABLE_HANDLE)))
    engine.serve("refused", PROMPT)
    assert engine.stored_keys() == []
    assert engine.connector.snapshot()["store_jobs"]["refused"] > 0

    engine.add("other", [300, *PROMPT])
    engine.serve("again", PROMPT)

    assert len(engine.stored_keys()) == 10
    engine.assert_right()
