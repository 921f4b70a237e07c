"""When a step shows that another connector loads within the step."""

from types import SimpleNamespace

import pytest

from kvledger.scheduler.other_connectors import OtherConnectors
from tests.support.plans import make_plan


def is_noticed(*, ours=False, ended=False, computed=8, scheduled=("r",), copied=None, table=(1, 0, 3, 4)) -> bool:
    """vLLM's own cache has the request's first block, of 4 tokens."""
    siblings, tables = OtherConnectors(make_plan()), {"r": table}
    output = SimpleNamespace(num_scheduled_tokens=scheduled, kv_cache_block_copies=None)
    if copied is not None:
        output.kv_cache_block_copies = [SimpleNamespace(dst_block_id=copied)]
    siblings.asked("r", 4)
    siblings.ended("r" if ended else "another")
    siblings.admitted(SimpleNamespace(request_id="r", num_computed_tokens=computed), ours=ours)
    noticed = siblings.load_in_step(output, tables.__getitem__)
    assert not siblings.load_in_step(output, tables.__getitem__), "an admission counts in one step only"
    return noticed


@pytest.mark.parametrize("case", [{}, {"copied": 1}, {"copied": 4}, {"table": [1]}], ids=str)
def test_tokens_that_came_from_neither_vllm_nor_kvledger_are_noticed(case):
    assert is_noticed(**case)


@pytest.mark.parametrize(
    "case", [{"ours": True}, {"ended": True}, {"computed": 4}, {"scheduled": ()}, {"copied": 3}], ids=str
)
def test_other_admissions_are_no_load_within_the_step(case):
    assert not is_noticed(**case)
