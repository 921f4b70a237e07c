"""The scheduler side on a block pool that gives no block a hash."""

from types import SimpleNamespace
from unittest import mock

import pytest
from vllm.config import CacheConfig, MultiModalConfig
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange

from kvledger.identity.media import HEADER
from kvledger.vllm_glue.engine import Engine, Facts
from tests.support import ledgers
from tests.unit.scheduler.core import BLOCK, WINDOW, Core
from tests.unit.scheduler.test_confirmed import faults, is_saved


def make_core(*groups, processor_cache_gb=4, interval=0, **facts):
    config = mock.MagicMock(
        max_concurrent_batches=1,
        parallel_config=mock.MagicMock(nnodes=1, use_ray=False),
        scheduler_config=SimpleNamespace(max_num_batched_tokens=8192, policy="fcfs"),
        cache_config=CacheConfig(enable_prefix_caching=False, prefix_cache_retention_interval=interval),
        model_config=SimpleNamespace(multimodal_config=MultiModalConfig(mm_processor_cache_gb=processor_cache_gb)),
    )
    return Core(*groups, engine=Engine(Facts.of(config)), **facts)


@pytest.mark.parametrize(
    ("prompt", "fork", "facts", "ends"),
    [
        pytest.param(22, 0, {}, [16, 20], id="the prompt's end"),
        pytest.param(20, 0, {}, [12, 16, 20], id="a retry computes the last block again"),
        pytest.param(22, 9, {}, [4, 8, 16, 20], id="a shared prefix"),
        pytest.param(22, 0, {"interval": 12}, [8, 12, 16, 20], id="checkpoints"),
        pytest.param(22, 0, {"interval": None}, [4, 8, 12, 16, 20], id="everywhere"),
    ],
)
def test_a_window_is_saved_only_where_a_later_request_can_resume(prompt, fork, facts, ends):
    """A window has two blocks."""
    core = make_core(WINDOW, **facts)
    request = core.add(prompt=prompt)
    request.shared_prefix_boundary = fork
    saved = core.compute(request, prompt)
    assert saved == core.blocks(request, *((0, end) for end in range(4, 21, 4)), *((1, end) for end in ends))


@pytest.mark.parametrize("has_failed", [False, True])
def test_nothing_is_saved_on_top_of_a_failed_step(has_failed, caplog):
    core = make_core()
    core.schedule(request := core.add(prompt=13), 1)
    if has_failed:
        core.in_flight.clear()
    assert [is_saved(core, request), is_saved(core, request)] == [not has_failed] * 2
    assert core.side.confirmed.may_save(request) != has_failed
    assert faults(core) == ({"unconfirmed blocks": 1} if has_failed else {})
    assert ("further blocks are not saved" in caplog.text) == has_failed


@pytest.mark.parametrize("fate", ["arrived", "open", "failed"])
def test_a_load_confirms_only_by_its_success(fate):
    core = make_core()
    request = core.add(prompt=9, hit=BLOCK)
    core.step()
    core.side.loads_ended((), {"r"} if fate == "failed" else (), ())
    core.side.loads_ended({"other"} if fate == "open" else {"r"}, (), ())
    assert is_saved(core, request) == (fate == "arrived")


@pytest.mark.parametrize(("kept", "is_right"), [(4, True), (8, False)], ids=["computed again", "taken for loaded"])
def test_a_bad_block_of_a_load_must_be_computed_again(kept, is_right):
    core = make_core()
    request = core.add(prompt=13, hit=8)
    core.step()
    core.side.loads_ended({"r"}, (), {core.block(request, 0, 8)})
    request.num_computed_tokens = kept
    assert is_saved(core, request) == is_right


@pytest.mark.parametrize("loses_pin", [False, True])
def test_a_save_is_removed_if_vllm_has_given_its_block_away(loses_pin):
    core = make_core()
    (job,) = core.schedule(request := core.add(), 6)
    core.step()
    core.finish(request)
    if loses_pin:
        core.free(*job.block_ids)
    core.new_blocks(core.pool.get_num_free_blocks())
    core.side.apply_reports([ledgers.done(job)])
    core.step()
    assert [one.hashes for one in core.last_plan.discard] == ([job.hashes] if loses_pin else [])


@pytest.mark.parametrize("processor_cache_gb", [4, 0])
def test_media_are_not_shared_if_vllm_only_numbers_them(processor_cache_gb):
    core = make_core(processor_cache_gb=processor_cache_gb)
    request = core.add()
    request.mm_features = [MultiModalFeatureSpec(None, "image", "renderer0-mm-1-image-0", PlaceholderRange(0, 2))]
    request.trace_headers = {HEADER: "1"}  # the caller has given no name
    core.side.admitted(request, 0)
    assert is_saved(core, request) == bool(processor_cache_gb)
    assert ("media not named by content" in faults(core)) == (not processor_cache_gb)


def test_text_is_shared_although_vllm_only_numbers_media():
    core = make_core(processor_cache_gb=0)
    assert is_saved(core, core.add())
