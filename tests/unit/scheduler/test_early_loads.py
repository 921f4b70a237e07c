"""Which of a step's loads are early. tests/integration/test_early_loads.py shows what each load then waits for."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvledger.protocol import Kind
from kvledger.scheduler.early_loads import EarlyLoads
from kvledger.vllm_glue.engine import Engine, Facts
from tests.support.ledgers import make_job

RULE = EarlyLoads(Engine(Facts(is_only_connector=True, defers_frees=True, has_one_stage=True)))
TARGETS = {1: (10, 11, 12), 2: (20, 21, 22), 3: (30, 31, 32)}
LOADS = [make_job(number, Kind.LOAD, block_ids=blocks, hashes=(b"a",) * 3) for number, blocks in TARGETS.items()]


def early(*, zeroed=(), copies=(), rule=RULE, previous_in_flight=True) -> tuple[int, ...]:
    copies = [SimpleNamespace(src_block_id=source, dst_block_id=target) for source, target in copies]
    output = SimpleNamespace(new_block_ids_to_zero=zeroed or None, kv_cache_block_copies=copies or None)
    return rule.among(LOADS, output, previous_in_flight=previous_in_flight)


@pytest.mark.parametrize("late", TARGETS)
def test_one_zeroed_or_copied_target_delays_its_load_and_no_other(late):
    others = tuple(number for number in TARGETS if number != late)
    for block in TARGETS[late]:
        assert early(zeroed=[1, block, 2]) == others
        assert early(copies=[(1, 2), (block, 3), (4, 5)]) == others
        assert early(copies=[(1, 2), (3, block), (4, 5)]) == others


def test_the_zeroing_and_the_copies_of_one_step_both_count():
    assert early(zeroed=[11], copies=[(1, 31)]) == (2,)


def test_loads_are_early_only_if_all_conditions_hold():
    assert early() == (1, 2, 3)
    assert early(previous_in_flight=False) == ()
    for fact in ("is_only_connector", "defers_frees", "has_one_stage"):
        assert early(rule=EarlyLoads(Engine(replace(RULE.engine.facts, **{fact: False})))) == ()
