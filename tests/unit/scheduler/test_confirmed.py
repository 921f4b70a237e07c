"""Each rule of the mark by itself, on vLLM's real block pool. tests/integration/test_confirmed.py uses vLLM's scheduler."""

import logging

import pytest
from vllm.lora.request import LoRARequest
from vllm.v1.core.kv_cache_utils import KVCacheBlockCopy, make_block_hash_with_group_id

from kvledger.protocol import NO_BLOCK, Job, Kind
from tests.support import ledgers
from tests.unit.scheduler.core import BLOCK, STATE, WINDOW, Core, hash_at


@pytest.fixture
def core():
    return Core(WINDOW)


def promise(core, request, end=BLOCK):
    """vLLM hashes the request's block of full attention that ends there. Returns the block's id."""
    blocks = [core.pool.blocks[block] for block in core.tables[request.request_id][0]]
    core.pool.cache_full_blocks(request, blocks, end // BLOCK - 1, end // BLOCK, BLOCK, 0)
    return core.block(request, 0, end)


def hit(core, block):
    """A request that vLLM admits with this block as its first block."""
    request = core.add("reader", prompt=9)
    core.put(request, 0, BLOCK, block)
    core.side.admitted(request, 0)
    request.num_computed_tokens = BLOCK
    return request


def is_saved(core, request, **fields):
    """Whether the ranks may start a save of the request's next block."""
    jobs = core.schedule(request, BLOCK, **fields)
    core.step()
    core.step()
    return any(job.job_id in core.last_plan.confirmed for job in jobs)


def is_cached(core, block):
    return core.pool.blocks[block].block_hash is not None


def test_a_save_starts_only_after_the_output_of_its_own_step(core):
    core.schedule()
    (job,) = core.schedule(core.add(), 6)
    assert not core.last_plan.confirmed
    verdicts = []
    for _ in range(3):
        core.side.step_ended(core.in_flight.pop(0))
        core.schedule()
        verdicts.append(core.last_plan.confirmed)
    assert verdicts == [(), (job.job_id,), ()]


@pytest.mark.parametrize("fate", ["computed", "in flight", "shortened", "taken back", "failed"])
def test_a_hit_block_counts_only_if_its_step_has_run(core, fate):
    block = promise(core, writer := core.add())
    if fate == "taken back":
        core.preempt(writer)
    core.schedule(writer, {"shortened": 3, "taken back": 0}.get(fate, 6))
    if fate == "failed":
        core.in_flight.clear()
    if fate == "computed":
        core.step()
    is_right = fate in ("computed", "in flight")
    assert (is_saved(core, hit(core, block)), is_cached(core, block)) == (is_right, is_right)


@pytest.mark.parametrize("has_failed", [True, False])
def test_only_the_recovery_from_a_failed_step_may_take_the_hash_of_a_running_save(core, has_failed):
    block = promise(core, writer := core.add())
    (job,) = core.schedule(writer, 6)
    core.step()
    core.schedule(writer, 1)
    if has_failed:
        core.in_flight.clear()
    core.pool.evict_blocks({block})
    core.step()
    core.side.apply_reports([ledgers.done(job)])
    core.step()
    assert [one.hashes for one in core.last_plan.discard] == ([] if has_failed else [job.hashes])


def test_a_block_loses_its_mark_when_it_is_allocated_again(core):
    """The block then gets its old hash in a way that kvledger does not see."""
    block = promise(core, writer := core.add())
    core.step(writer, 6)
    core.finish(writer)
    others = set(core.new_blocks(core.pool.get_num_free_blocks())) - {block}
    core.free(*others)
    core.pool._insert_block_hash(make_block_hash_with_group_id(hash_at(BLOCK), 0), core.pool.blocks[block], BLOCK)
    assert (is_saved(core, hit(core, block)), is_cached(core, block)) == (False, False)


def test_a_refusal_spares_the_next_content_of_the_block(core):
    block = promise(core, writer := core.add())
    other = core.add("other")
    core.preempt(writer)
    core.new_blocks(core.pool.get_num_free_blocks())
    core.put(other, 0, BLOCK, block)
    promise(core, other)
    assert (is_saved(core, other), is_cached(core, block)) == (True, True)


@pytest.mark.parametrize("hashed", [True, False], ids=["hashed", "not hashed"])
@pytest.mark.parametrize("fate", ["arrived", "open", "failed"])
def test_a_load_of_any_connector_confirms_only_by_its_success(core, fate, hashed):
    request = core.add(prompt=9, hit=BLOCK)
    core.step()
    core.side.loads_ended((), {"r"} if fate == "failed" else (), ())
    core.side.loads_ended({"other"} if fate == "open" else {"r"}, (), ())
    if hashed:
        block = promise(core, request)
        core.finish(request)
        request = hit(core, block)
    assert is_saved(core, request) == (fate == "arrived")


@pytest.mark.parametrize(("kept", "is_right"), [(4, True), (8, False)], ids=["computed again", "taken for loaded"])
def test_a_bad_block_of_a_load_must_be_computed_again(core, kept, is_right):
    request = core.add(prompt=13, hit=8)
    core.step()
    core.side.loads_ended({"r"}, (), {core.block(request, 0, 8)})
    request.num_computed_tokens = kept
    promise(core, request, 4)
    promise(core, request, 8)
    assert is_saved(core, request) == is_right


@pytest.mark.parametrize("fails", [False, True])
def test_a_hit_within_a_block_rests_on_the_block_that_vllm_copies(core, fails):
    block = promise(core, writer := core.add())
    core.schedule(writer, 6)
    if fails:
        core.in_flight.clear()
    reader = core.add("reader", prompt=13, hit=6)
    copy = KVCacheBlockCopy(block, core.block(reader, 0, 6))
    assert is_saved(core, reader, kv_cache_block_copies=[copy]) != fails


@pytest.mark.parametrize("fate", ["copied", "no copy", "no forward", "source failed"])
def test_a_moved_hash_needs_its_source_and_its_copy(core, fate):
    source = promise(core, writer := core.add())
    core.schedule(writer, 4)
    if fate == "source failed":
        core.in_flight.clear()
    (target,) = core.new_blocks(1)
    core.pool.move_block_hashes(core.pool.blocks[source], core.pool.blocks[target])
    copies = None if fate == "no copy" else [KVCacheBlockCopy(source, target)]
    core.step(writer, 0 if fate == "no forward" else 1, kv_cache_block_copies=copies)
    assert is_cached(core, target) == (fate == "copied")


def test_a_failed_step_spoils_a_block_that_only_a_later_step_fills(core):
    core.schedule(request := core.add(), 1)
    core.in_flight.clear()
    assert not is_saved(core, request)
    assert core.last_plan.cancelled


def test_the_verdicts_in_the_plan_of_a_failed_step_are_told_again(core):
    assert is_saved(core, core.add())
    (job,) = core.schedule(core.add("second", prompt=9), 9)
    core.step()
    core.schedule()
    core.in_flight.clear()
    core.step()
    core.step()
    assert core.last_plan.confirmed == (job.job_id,)


@pytest.mark.parametrize(
    ("group", "facts", "rewound", "is_right"),
    [
        pytest.param(WINDOW, {}, 1, True, id="plain"),
        pytest.param(STATE, {}, 1, False, id="state"),
        pytest.param(STATE, {}, 0, True, id="state that stopped in time"),
        pytest.param(WINDOW, {"has_draft": True, "ahead": 1}, 0, False, id="draft"),
        pytest.param(WINDOW, {"has_draft": True}, 1, True, id="n-grams"),
        pytest.param(STATE, {"has_draft": True}, 0, False, id="state and n-grams"),
    ],
)
def test_a_session_goes_on_unconfirmed_if_its_kv_may_not_fit_its_tokens(group, facts, rewound, is_right):
    core = Core(group, **facts)
    session = core.add(prompt=9)
    session.resumable = True
    core.step(session, 2)
    session.num_computed_tokens -= rewound
    core.side.admitted(session, 0)  # the next input
    block = promise(core, session)
    assert (is_saved(core, session), is_cached(core, block)) == (is_right, is_right)


def new_weights(core):
    core.side._follow_weights(admitting=True)
    core.side._weights.epochs.weights_written()
    core.side._follow_weights(admitting=True)


@pytest.mark.parametrize("in_the_same_step", [False, True])
@pytest.mark.parametrize("runs_across", [False, True])
def test_a_new_block_on_top_of_old_weights_stays_cached_and_is_old_too(core, runs_across, in_the_same_step):
    """With a window or a state, a hit need not include the old block itself."""
    new_weights(core)
    writer = core.add(prompt=12, store=False)
    core.step(writer, BLOCK)
    if runs_across:
        new_weights(core)
    block = promise(core, writer, 2 * BLOCK)
    if in_the_same_step:
        reader = hit(core, block)
        jobs = core.schedule(num_scheduled_tokens={writer.request_id: BLOCK, reader.request_id: BLOCK})
        core.step()
        core.step()
        assert (jobs[0].job_id in core.last_plan.confirmed) != runs_across
    else:
        core.step(writer, BLOCK)
        assert is_saved(core, hit(core, block)) != runs_across
    assert is_cached(core, block)


@pytest.mark.parametrize("has_new_weights", [False, True])
def test_another_connectors_load_may_be_of_other_weights(core, has_new_weights):
    if has_new_weights:
        new_weights(core)
    request = core.add(prompt=9, hit=BLOCK)
    core.step()
    core.side.loads_ended([request.request_id], (), ())
    assert is_saved(core, request) != has_new_weights


def faults(core):
    return dict(core.side.snapshot()["faults"])


@pytest.mark.parametrize(
    ("is_trusted", "loaded", "has_window", "fault"),
    [
        (True, 9, True, None),
        (True, 8, False, None),
        (False, 9, True, ("handover not saved", logging.INFO, "needs save_decode_cache")),
        (True, 9, False, ("handover without its window", logging.WARNING, "T37")),
        (False, 9, False, ("handover without its window", logging.WARNING, "T37")),
    ],
)
def test_a_handover_is_saved_only_if_it_is_trusted_and_whole(*, core, caplog, is_trusted, loaded, has_window, fault):
    caplog.set_level(logging.INFO, "kvledger")
    request = core.add(prompt=9, hit=loaded)
    if not is_trusted:
        core.side.confirmed.distrust_handover(request)
    if not has_window:
        core.tables["r"][1][0] = NO_BLOCK  # the last token attends to positions 3 to 8
    core.step()
    assert core.side.confirmed.may_save(request) == (fault is None)
    assert list(faults(core)) == ([fault[0]] if fault else [])
    if fault:
        (line,) = caplog.records
        assert (line.levelno, fault[2] in line.getMessage()) == (fault[1], True)


def run_together(core, tokens, **fields):
    """One step for several requests, with its output."""
    core.schedule(num_scheduled_tokens={request.request_id: count for request, count in tokens.items()}, **fields)
    core.step()


def may_save(core, *requests):
    return [core.side.confirmed.may_save(request) for request in requests]


def test_each_promise_of_a_step_is_checked_by_itself(core):
    preempted, shortened, left_out, whole = requests = [core.add(name, prompt=9) for name in "abcd"]
    left_out.num_computed_tokens = BLOCK - 1
    blocks = [promise(core, request, end) for request in requests for end in (4, 8)]
    core.preempt(preempted)
    run_together(core, {shortened: 7, whole: 8})
    assert [block for block in blocks if is_cached(core, block)] == [blocks[2], *blocks[6:]]
    assert faults(core) == {"step taken back": 5}


def test_a_promise_before_the_admission_is_no_hit_of_its_own_request(core):
    """vLLM hashes a request's blocks before it tells the connector of the admission."""
    core.preempt(request := core.add())
    core.tables["r"] = [core.new_blocks(2) for _ in core.plan.groups]
    promise(core, request)
    core.side.admitted(request, 0)
    assert is_saved(core, request)


def test_a_hash_after_a_preemption_does_not_count_for_the_earlier_admission(core):
    core.step(request := core.add(), 6)
    request.num_preemptions += 1
    block = promise(core, request)
    core.step()
    assert not is_cached(core, block)


def test_loads_that_end_together_have_their_own_results(core):
    requests = [core.add(name, prompt=9, hit=BLOCK) for name in ("failed", "arrived", "open", "bad block", "last")]
    core.step()
    core.side.loads_ended({"failed", "arrived", "bad block", "last"}, {"failed"}, {core.block(requests[3], 0, BLOCK)})
    promise(core, requests[3])
    run_together(core, dict.fromkeys(requests, 1))
    assert may_save(core, *requests) == [False, True, False, False, True]


def test_a_request_loads_until_its_first_step_or_its_end(core):
    starts, waits, ends, restarts = requests = [core.add(name, prompt=9, hit=BLOCK) for name in "abcd"]
    core.step()
    core.finish(ends)
    restarts.num_computed_tokens = 0
    core.admit(restarts, hit=0)
    run_together(core, {starts: 1, restarts: 1})
    new, aborted = core.add("new"), core.add("aborted")
    core.finish(aborted)
    assert list(filter(core.side.confirmed.is_loading, [*requests, new, aborted])) == [waits, new]
    assert may_save(core, restarts) == [True]


def test_a_failed_first_step_spoils_a_request_that_has_loaded(core):
    request = core.add(prompt=13, hit=BLOCK)
    core.step()
    core.side.loads_ended({"r"}, (), ())
    core.schedule(request, 1)
    core.in_flight.clear()
    assert not is_saved(core, request)


def test_a_lost_empty_step_spoils_nothing(core):
    core.step(request := core.add(), 1)
    core.schedule()
    core.in_flight.clear()
    assert core.side.confirmed.awaits_output
    assert is_saved(core, request)
    assert not core.side.confirmed.awaits_output


def test_each_hit_of_a_step_rests_on_its_own_blocks_and_copies(core):
    wrong = promise(core, writer := core.add("writer"))
    core.schedule(writer, 6)
    core.in_flight.clear()
    right = core.cached_copy(0, 6)
    readers = [core.add("a", prompt=9), core.add("b", prompt=9), hit(core, wrong)]
    sources = zip((right, wrong, right), readers, strict=True)
    copies = [KVCacheBlockCopy(source, core.block(reader, 0, 6)) for source, reader in sources]
    blocks = [promise(core, reader, 8) for reader in readers]
    run_together(core, {one: 8 - one.num_computed_tokens for one in readers}, kv_cache_block_copies=copies)
    assert [is_cached(core, block) for block in blocks] == [True, False, False]


@pytest.mark.parametrize("copied", [0, 1])
def test_each_moved_hash_needs_its_own_copy(core, copied):
    copies = [KVCacheBlockCopy(core.cached_copy(0, end), *core.new_blocks(1)) for end in (4, 8)]
    for copy in copies:
        core.pool.move_block_hashes(core.pool.blocks[copy.src_block_id], core.pool.blocks[copy.dst_block_id])
    core.step(core.add(), 1, kv_cache_block_copies=[copies[copied]])
    assert [copy for copy in copies if is_cached(core, copy.dst_block_id)] == [copies[copied]]


def test_a_refused_save_may_lose_its_hashes_and_each_evicted_block_is_counted(core, caplog):
    request = core.add(prompt=9)
    blocks = [core.pool.blocks[block] for block in core.tables["r"][0]]
    core.pool.cache_full_blocks(request, blocks, 0, 2, BLOCK, 0)
    (job,) = core.schedule(request, 8)
    core.side.confirmed.dropped_token(request)
    core.step()
    core.side.apply_reports([ledgers.done(job)])
    assert (may_save(core, request), faults(core)) == ([False], {"unconfirmed blocks": 2})
    assert "evicted from the local prefix cache" in caplog.text


def test_a_changed_adapter_stops_only_the_saves_of_its_requests(core):
    requests = [core.add(name) for name in "ab"]
    for request in requests:
        request.lora_request = LoRARequest(request.request_id, 1, f"/adapters/{request.request_id}")
        core.side.confirmed.admitted(request)
    core.side.confirmed.marks.weights.outdate_adapters(["/adapters/b"])
    assert may_save(core, *requests) == [True, False]


def test_old_media_stop_a_requests_saves_without_a_warning(core, caplog):
    with caplog.at_level(logging.INFO, "kvledger"):
        core.side.confirmed.reads_old_media(request := core.add())
    assert (may_save(core, request, core.add("other")), faults(core)) == ([False, True], {"old weights": 1})
    assert [record.levelname for record in caplog.records if "encoded media" in record.message] == ["INFO"]


@pytest.mark.parametrize("has_finished", [False, True])
def test_nan_in_an_output_refuses_the_save_of_that_step(core, caplog, has_finished):
    request, sibling, healthy = (core.add(name) for name in ("r", "sibling", "healthy"))
    (job,) = core.schedule(request, 6)
    if has_finished:
        core.finish(request)
    assert core.side.confirmed.computed_nan({"r", "sibling"}) == [job.job_id]
    assert (may_save(core, sibling, healthy), faults(core)) == ([False, True], {"NaN in KV": 2})
    assert [line.levelname for line in caplog.records if "the model's output holds NaN" in line.message] == ["ERROR"]


def test_nan_refuses_the_save_of_a_request_that_was_admitted_again_before_the_output(core):
    (job,) = core.schedule(request := core.add(), 6)
    core.preempt(request)
    core.admit(request, hit=0)
    assert core.side.confirmed.computed_nan({"r"}) == [job.job_id]


def test_a_block_with_nan_is_the_last_to_be_reused():
    core = Core(WINDOW, may_save=False)
    block = promise(core, writer := core.add())
    core.schedule(writer, 6)
    core.side.confirmed.computed_nan({"r"})
    core.step()
    core.finish(writer)
    assert core.new_blocks(core.pool.get_num_free_blocks())[-1] == block


def test_nan_evicts_pinned_blocks_and_stops_a_request_that_has_only_hit_them(core):
    block = promise(core, writer := core.add())
    (job,) = core.schedule(writer, 6)
    core.step()
    reader = hit(core, block)
    core.side.found_nan([(job.job_id, 0)])
    core.side.apply_reports([ledgers.done(job)])
    assert (is_cached(core, block), may_save(core, reader), faults(core)) == (False, [False], {"computed on NaN": 1})


def test_each_nan_of_one_output_stops_its_own_request(core):
    requests, jobs = [], []
    for blocks in (1, 2, 3):
        requests.append(core.add(str(blocks), prompt=blocks * BLOCK))
        jobs += core.schedule(requests[-1], blocks * BLOCK)
    core.step()
    core.side.found_nan([(jobs[0].job_id, 0), (jobs[2].job_id, 0)])
    assert may_save(core, *requests) == [False, True, False]


@pytest.mark.parametrize("computed", [(0, 0), (0, 1), (1, 0)])
def test_a_refused_reset_empties_the_cache_only_if_no_request_has_kv(core, computed):
    block = core.cached_copy(0, BLOCK)
    for name, tokens in zip("ab", computed, strict=True):
        core.add(name, hit=tokens)
    core.side.reset_refused()
    assert is_cached(core, block) == any(computed)


def test_the_refusals_in_the_plan_of_a_failed_step_are_told_again(core):
    (job,) = core.schedule(core.add(), 6)
    for _ in range(2):
        core.in_flight.clear()
        core.step()
        core.schedule()
        assert core.last_plan.cancelled == (job.job_id,)


def cached_by_another(core):
    block = promise(core, writer := core.add())
    core.schedule(writer, 6)
    core.step()
    return block


def test_a_save_names_the_blocks_that_its_request_has_found_in_the_cache():
    core = Core(WINDOW, may_save=False)
    reader = hit(core, block := cached_by_another(core))
    confirmed = core.side.confirmed
    job = Job(1, Kind.STORE, 1, (core.block(reader, 0, 2 * BLOCK), block), (b"own", b"hit"))
    assert confirmed.of_others(job, reader) == [1]
    promise(core, reader, 2 * BLOCK)
    core.schedule(reader, BLOCK)
    core.step()
    core.step()
    assert (confirmed.of_others(job, reader), confirmed.hit_tokens(reader)) == ([1], BLOCK)


def test_a_distrusted_block_is_evicted_although_a_save_pins_it(core):
    block = promise(core, writer := core.add())
    (job,) = core.schedule(writer, 6)
    core.step()
    core.side.confirmed.distrust({block})
    core.side.apply_reports([ledgers.done(job)])
    assert (is_cached(core, block), faults(core)) == (False, {"suspect blocks": 1})
    core.finish(writer)
    assert core.new_blocks(core.pool.get_num_free_blocks())[-1] == block


def test_a_request_that_reads_handed_over_media_is_not_saved_and_counts_once(core, caplog):
    caplog.set_level(logging.INFO, "kvledger")
    request, other = core.add("r"), core.add("other")
    for _ in range(2):
        core.side.confirmed.reads_handed_over_media(request)
    assert (may_save(core, request, other), faults(core)) == ([False, True], {"handover not saved": 1})
    assert [line.levelname for line in caplog.records if "ec_transfer_params" in line.message] == ["INFO"]
