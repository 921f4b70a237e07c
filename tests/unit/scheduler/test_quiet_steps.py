"""Work that follows quiet steps, and that comes without a new request. `Core` gives all steps the same total of tokens."""

from tests.unit.scheduler.core import BLOCK, Core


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
