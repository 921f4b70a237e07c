"""Which block the check of copies samples. `tests/formal/model/test_copies.py` compares its decisions with the model."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from kvledger.cache.samples import LayerSample, Sample
from kvledger.errors import ProtocolError
from kvledger.scheduler.replication_check import BLANK_SAMPLES, ReplicationCheck
from tests.support import plans

TABLES = [[11, 12, 13, 14], [0, 0, 23, 24]]
FULL = replace(plans.full(), replicas=2)
STATE = replace(plans.sliding(window=1), recurrent=True)


def make_check(*groups, **plan):
    return ReplicationCheck(replace(plans.make_plan(*groups), num_ranks=2, **plan), lambda name: name[-1])


def choose(check, computed, scheduled, replay_start=0):
    return check.choose(SimpleNamespace(num_computed_tokens=computed, replay_start=replay_start), scheduled, TABLES)


@pytest.mark.parametrize(
    ("computed", "scheduled", "chosen"),
    [(0, 3, []), (0, 4, [(0, 11)]), (0, 11, [(0, 12)]), (8, 3, []), (11, 1, [(0, 13)])],
    ids=["no full block", "one block", "the last full block", "only loaded blocks", "a decode step"],
)
def test_the_sample_is_of_a_block_that_the_step_fills(computed, scheduled, chosen):
    check = make_check(FULL, STATE)
    assert choose(check, computed, scheduled) == chosen
    assert (check.awaits_samples, check.has_work) == (bool(chosen), not chosen)


def test_a_block_that_vllm_runs_through_the_model_again_is_still_a_loaded_block():
    """DeepSeek V4.1 rebuilds its windows from the last tokens of a hit, here of 8 tokens."""
    assert choose(make_check(FULL, replay_tokens=2), 6, 5, replay_start=6) == []
    assert choose(make_check(FULL, replay_tokens=2), 6, 6, replay_start=6) == [(0, 13)]


def test_a_request_without_a_hit_replays_nothing():
    assert choose(make_check(FULL, replay_tokens=8), 0, 5) == [(0, 11)]


def test_a_state_is_sampled_where_the_step_writes_it():
    assert choose(make_check(plans.full(), replace(STATE, replicas=2)), 8, 2) == [(1, 23)]


def test_a_block_that_vllm_has_not_allocated_is_not_sampled():
    assert choose(make_check(plans.full(), replace(plans.sliding(), replicas=2)), 0, 8) == []


def test_an_engine_without_copies_samples_nothing():
    assert not make_check(plans.full(), STATE).has_work


def test_zeros_pass_only_if_the_model_never_writes_anything_else():
    check, zeros = make_check(FULL), (LayerSample("layer", np.zeros(4, np.float32)),)
    for _ in range(BLANK_SAMPLES):
        assert check.has_work
        check.ask(0)
        check.answer([Sample(0, 0, zeros), Sample(0, 1, zeros)])
    assert (check.has_work, check.awaits_samples, check.difference) == (False, False, None)


def test_a_second_sample_of_one_rank_is_refused():
    check = make_check(FULL)
    check.ask(0)
    with pytest.raises(ProtocolError, match="nobody asked"):
        check.answer([Sample(0, 0), Sample(0, 0)])


def answer_with_old_values(check, group):
    """The ranks hold different values, and the step has changed none of them."""
    layers = (LayerSample("layer", np.full(4, value, np.float32), np.zeros(4, bool)) for value in (1, 9))
    check.answer([Sample(group, rank, (layer,)) for rank, layer in enumerate(layers)])


def test_a_block_that_no_step_has_changed_never_passes_and_never_differs():
    check = make_check(plans.full(), replace(STATE, replicas=2))
    for _ in range(BLANK_SAMPLES + 1):
        assert choose(check, 9, 1) == [(1, 23)]
        answer_with_old_values(check, 1)
    assert (check.has_work, check.difference) == (True, None)


def test_all_of_a_block_counts_if_earlier_steps_have_written_its_first_tokens():
    check = make_check(FULL)
    choose(check, 3, 1)
    check.answer([Sample(0, 0), Sample(0, 1)])
    choose(check, 4, 4)
    answer_with_old_values(check, 0)
    assert check.difference is None
    choose(check, 11, 1)
    answer_with_old_values(check, 0)
    assert check.difference is not None
