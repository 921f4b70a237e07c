"""Work that follows quiet steps, and that comes without a new request. `Core` gives all steps the same total of tokens."""

from dataclasses import replace

from tests.unit.scheduler.core import BLOCK, STATE, WINDOW, Core


def decoding():
    core = Core(decoded=False)
    request = core.add(prompt=6)
    core.compute(request, 10)
    return core, request


def test_a_preemption_ends_the_generation():
    core, request = decoding()
    core.preempt(request)
    core.step(preempted_req_ids={request.request_id})
    assert core.side.snapshot()["generations"] == 0


def test_a_load_of_another_connector_is_noticed():
    core, request = decoding()
    core.step(request, 1, has_sync_kv_loads=True)
    assert core.side.snapshot()["mute"]


def test_a_prompt_is_saved_after_steps_that_fill_no_block():
    core = Core(decoded=False)
    request = core.add(prompt=2 * BLOCK)
    saved = [end for _ in range(2 * BLOCK) for _, end in core.step(request, 1)]
    assert saved == [BLOCK, 2 * BLOCK]


def test_a_state_that_vllm_hands_over_in_a_decode_step_is_saved():
    core = Core(STATE, decoded=False)
    request = core.add(prompt=6)
    core.compute(request, 10)
    copy = core.cached_copy(1, BLOCK)
    assert core.step(request, 1, [(1, copy, BLOCK)]) == {(1, BLOCK): copy}


def test_replicated_kv_is_sampled_after_steps_that_fill_no_block():
    core = Core(replace(WINDOW, replicas=2), may_save=False, num_ranks=2)
    request = core.add(prompt=1)
    core.compute(request, BLOCK)
    assert core.last_plan.samples == ((1, core.block(request, 1, BLOCK)),)
