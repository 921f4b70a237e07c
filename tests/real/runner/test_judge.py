"""The judge on short logs. `test_runner.py` shows that it rejects real engines with a misplaced fence."""

import pytest

from tests.real.runner import judge

FENCE = {"event": "fence", "number": 0}
BEGINS = {"event": "job begins", "job": 1, "fence": 0}
ENDS = {"event": "jobs end", "jobs": [1]}
READS = {"event": "touched", "read": [3, 5], "written": []}
WRITES = {"event": "touched", "read": [], "written": [3, 5]}
PLANNED, OUTPUT, FREED = {"event": "planned"}, {"event": "output"}, {"event": "freed", "blocks": [2, 3]}


def calls(*names):
    return [{"event": "call", "name": name} for name in names]


@pytest.mark.parametrize(
    ("kind", "events", "is_race"),
    [
        ("save", [WRITES, FENCE, BEGINS, READS, ENDS, WRITES, ENDS], False),
        ("save", [FENCE, WRITES, BEGINS, ENDS], True),
        ("save", [FENCE, BEGINS, WRITES, ENDS], True),
        ("save", [FENCE, WRITES, BEGINS | {"fence": None}, ENDS], True),
        ("load", [READS, WRITES, FENCE, BEGINS, ENDS, READS], False),
        ("load", [FENCE, READS, BEGINS, ENDS], True),
        ("early load", [FENCE, WRITES, FENCE | {"number": 1}, BEGINS, ENDS], True),
    ],
)
def test_a_job_races_with_the_work_between_its_fence_and_its_end(kind, events, is_race):
    job = {"event": "job", "job": 1, "kind": kind, "blocks": [2, 3]}
    assert judge.races([job, *events]) == ([(kind, [3])] if is_race else [])


@pytest.mark.parametrize("preparation", judge.PREPARATIONS)
def test_a_runner_must_prepare_blocks_before_it_binds_the_plan(preparation):
    right = calls(judge.STEP_BEGINS, preparation, judge.BIND, judge.STEP_ENDS)
    wrong = calls(judge.STEP_BEGINS, judge.BIND, preparation, judge.STEP_ENDS)
    assert judge.late_preparations(right + wrong) == [1]


def test_a_block_must_stay_allocated_until_the_output_of_each_step_that_touches_it():
    rank = [*calls(judge.STEP_BEGINS), WRITES, *calls(judge.STEP_BEGINS), READS]
    assert judge.early_frees([PLANNED, PLANNED, OUTPUT, FREED, OUTPUT], rank) == [(1, [3])]
    assert judge.early_frees([FREED, PLANNED, PLANNED, OUTPUT, OUTPUT, FREED], rank) == []
