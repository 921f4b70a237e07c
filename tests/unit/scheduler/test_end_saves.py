"""What the save of a hit's end makes of the store's known objects, and what it reports. test_saves.py has its conditions."""

from dataclasses import replace
from unittest import mock

import pytest

from tests.unit.scheduler.core import STATE, WINDOW, Core


def with_tail(core, name, hit=0):
    """The pieces that are saved when vLLM hands over the state after 6 of the prompt's 7 tokens."""
    request = core.add(name, prompt=7, hit=hit)
    core.compute(request, 6)
    return set(core.step(request, 1, [(1, core.cached_copy(1, 6), 6)]))


@pytest.mark.parametrize(("hit", "again"), [(4, {(0, 6), (1, 6)}), (6, set())], ids=["computed", "hit"])
def test_a_known_tail_is_saved_again_only_by_a_request_that_had_to_compute_it(hit, again):
    core = Core(STATE, tail_unit=2)
    assert with_tail(core, "first") == {(0, 6), (1, 6)}
    assert with_tail(core, "second", hit) == again


def test_a_running_request_whose_table_ends_before_a_hit_state_does_not_stop_its_save():
    core = Core(STATE, tail_unit=2)
    core.add("short")
    del core.tables["short"][1][1:]
    state = core.cached_copy(1, 6)
    assert core.step(core.add(prompt=11, hit=6), 1)[1, 6] == state


def test_the_observer_hears_of_the_job_and_of_its_whole_blocks():
    core = Core(STATE, replace(WINDOW, index=2), tail_unit=2)
    core.side._saves.ends.context.observer = observer = mock.Mock()
    assert with_tail(core, "r") == {(2, 4), (0, 6), (1, 6), (2, 6)}
    ((_, blocks, emission),) = (call.args for call in observer.emit_store.call_args_list)
    assert (blocks, emission.indices, len(emission.job.hashes), emission.through) == (1, [2], 4, True)
