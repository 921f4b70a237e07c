"""Each condition for saving a state, a window or a tail, by itself. Models: `Answer`, `Tail` and `MCDraft`.

A saved piece is named by its group and its end. Unless a test says otherwise, the prompt has 6 tokens and a block has 4.
"""

from dataclasses import replace
from unittest import mock

import pytest

from kvledger.identity.unhashed import UNSHARED
from kvledger.protocol import NO_BLOCK, Kind
from tests.support.ledgers import done
from tests.unit.scheduler.core import LAST_WINDOW, SECOND_STATE, STATE, WINDOW, Core

DRAFT_WINDOW = replace(WINDOW, reads_ahead=True)
DRAFT_FULL = replace(DRAFT_WINDOW, window=None)
MIXES_DRAFTS = {"ahead": 1, "mixes_drafts": True}


def answered(core, end=13, **how):
    request = core.add(**how)
    core.compute(request, end)
    return request


def keeps_blocks(core):
    """Whether a block has a reference that belongs to no table."""
    in_tables = sum(len(table) for tables in core.tables.values() for table in tables)
    return sum(core.pool.blocks[block].ref_cnt for block in core.held()) > in_tables


def saved_at_the_end(core, request):
    core.finish(request)
    saved = core.step()
    assert core.is_idle()
    return saved


# -- the end of an answer ----------------------------------------------------


@pytest.mark.parametrize(("computed", "ends"), [(7, ()), (8, (4, 8)), (11, (4, 8)), (12, (8, 12))])
def test_the_window_at_the_answers_last_whole_block_is_saved(computed, ends):
    core = Core(WINDOW)
    request = answered(core, computed)
    window = core.blocks(request, *((1, end) for end in ends))
    assert saved_at_the_end(core, request) == window


@pytest.mark.parametrize(("group", "ends"), [(WINDOW, (8, 12)), (STATE, (12,))], ids=["window", "state"])
def test_an_answers_blocks_are_pinned_from_its_end_until_the_report(group, ends):
    core = Core(group)
    request = answered(core)
    blocks = [core.block(request, 1, end) for end in ends]
    core.finish(request)
    assert core.held() == set(blocks)
    core.cache(blocks[-1], 1, 12)
    (job,) = core.schedule()
    assert core.held() == set(blocks)
    assert core.schedule() == ()
    core.side.apply_reports([done(job)])
    assert core.held() == set()


@pytest.mark.parametrize("doubted", [1, 2])
@pytest.mark.parametrize("cached", ["right", "nothing", "earlier state", "other group", "other block", "evicted"])
def test_an_answers_state_is_saved_only_if_vllm_then_caches_each_of_its_blocks(cached, doubted):
    core = Core(STATE, SECOND_STATE)
    request = answered(core)
    state = core.blocks(request, (1, 12), (2, 12))
    core.finish(request)
    block, other = state[doubted, 12], 3 - doubted
    core.cache(state[other, 12], other, 12)
    if cached == "other block":
        core.cached_copy(doubted, 12)
    elif cached != "nothing":
        core.cache(block, other if cached == "other group" else doubted, 8 if cached == "earlier state" else 12)
    if cached == "evicted":
        core.pool.evict_blocks({block})
    assert core.step() == (state if cached == "right" else {})
    assert core.is_idle()


def test_a_state_that_vllm_has_cached_goes_before_the_block_in_the_table():
    core = Core(STATE)
    request = answered(core)
    copy = core.cached_copy(1, 12)
    assert saved_at_the_end(core, request) == {(1, 12): copy}


@pytest.mark.parametrize("lost", [1, 2], ids=["window", "state"])
def test_an_end_is_saved_as_a_whole_or_not_at_all(lost):
    core = Core(WINDOW, SECOND_STATE)
    request = core.add()
    core.put(request, lost, 12, NO_BLOCK)
    core.compute(request, 13)
    if lost == 1:
        core.cached_copy(2, 12)
    assert saved_at_the_end(core, request) == {}


def test_a_window_beside_a_state_needs_no_place_in_vllms_cache():
    core = Core(WINDOW, SECOND_STATE)
    request = answered(core)
    blocks = core.blocks(request, (1, 8), (1, 12), (2, 12))
    core.finish(request)
    core.cache(blocks[2, 12], 2, 12)
    assert core.step() == blocks


def test_a_step_in_flight_at_the_end_vouches_for_nothing():
    core = Core(WINDOW)
    request = answered(core, 11)
    core.side.apply_reports(map(done, core.schedule(request, 1)))
    assert set(saved_at_the_end(core, request)) == {(1, 4), (1, 8)}


@pytest.mark.parametrize(
    ("accepted", "saved"), [(1, {(1, 4), (1, 8)}), (2, {(0, 12), (1, 8), (1, 12)})], ids=["1", "2"]
)
def test_only_accepted_draft_tokens_fill_the_last_block(accepted, saved):
    """The token that replaces a rejected draft token has a hash, but no KV."""
    core = Core(WINDOW)
    request = answered(core, 9)
    assert core.step(request, 3) == {}
    request.append_output_token_ids([1] * (accepted + 1))
    request.num_computed_tokens = 10 + accepted
    assert set(saved_at_the_end(core, request)) == saved


@pytest.mark.parametrize(
    ("group", "saved"), [(DRAFT_FULL, {(0, 12), (1, 12)}), (STATE, {(0, 12)})], ids=["full", "no state"]
)
def test_a_block_that_only_the_last_token_names_is_saved_at_the_end(group, saved):
    core = Core(group, **MIXES_DRAFTS)
    assert set(saved_at_the_end(core, answered(core, 12, prompt=9, hit=8))) == saved


def test_an_end_needs_no_block_whose_object_the_store_has():
    core = Core(WINDOW)
    saved_at_the_end(core, answered(core, 8, name="shorter"))
    request = core.add()
    core.put(request, 1, 8, NO_BLOCK)
    core.compute(request, 13)
    assert set(saved_at_the_end(core, request)) == {(1, 12)}


@pytest.mark.parametrize("before", ["nothing", "preemption", "unlisted preemption", "reset"])
def test_a_request_that_ends_during_a_load_saves_nothing(before):
    core = Core(WINDOW)
    if before == "nothing":
        request = core.add(hit=4)
    else:
        request = answered(core)
        core.preempt(request)
        if before == "preemption":
            core.step(preempted_req_ids={"r"})
        if before == "reset":
            assert core.side.reset(refused=False)
        core.admit(request, hit=12)
    assert core.step() == {}
    assert saved_at_the_end(core, request) == {}


def saved_after_abort(core, *, hit=0, prompt=22, resumable=False):
    """The pieces that a request saves if it ends after 13 tokens of its prompt, with the step up to token 18 in flight."""
    request = core.add(prompt=prompt, hit=hit)
    request.resumable = resumable
    core.compute(request, 13)
    in_flight = core.schedule(request, 5)
    core.finish(request)
    saved = core.step()
    core.side.apply_reports(map(done, in_flight))
    assert core.is_idle()
    return set(saved)


def test_a_request_that_ends_within_its_prompt_saves_the_window_of_its_finished_steps():
    assert saved_after_abort(Core(WINDOW, decoded=False)) == {(1, 8), (1, 12)}


@pytest.mark.parametrize(
    ("how", "engine"),
    [
        ({"hit": 12}, {}),
        ({"prompt": 18}, {}),
        ({"resumable": True}, {}),
        ({}, {"decoded": True, "decoded_only": True}),
    ],
    ids=["no block behind its hit", "its last step is in flight", "a session", "a decode engine"],
)
def test_other_requests_that_end_within_their_prompt_save_no_window(how, engine):
    core = Core(WINDOW, **{"decoded": False} | engine)
    assert saved_after_abort(core, **how) == set()


@pytest.mark.parametrize(("arrived", "counted"), [(False, 6), (True, 14)], ids=["loading", "loaded"])
def test_vllm_does_not_count_the_answer_of_an_aborted_load(arrived, counted):
    core = Core(STATE)
    request = answered(core)
    core.preempt(request)
    core.admit(request, hit=12)
    core.step(core.add("other"), 1)
    if arrived:
        core.compute(request, 14)
    core.finish(request)
    assert request.num_computed_tokens == counted


OBSTACLES = {
    "nothing": lambda core, request: None,
    "dead rank": lambda core, request: core.side.lose(frozenset({Kind.STORE})),
    "refused reset": lambda core, request: core.side.reset(refused=True),
    "sibling": lambda core, request: core.step(has_sync_kv_loads=True),
    "old admission": lambda core, request: setattr(request, "num_preemptions", 1),
    "not shared": lambda core, request: setattr(request, "cache_salt", UNSHARED),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_what_stops_saves_also_stops_the_save_of_an_answer(obstacle):
    core = Core(WINDOW)
    request = answered(core)
    OBSTACLES[obstacle](core, request)
    assert bool(saved_at_the_end(core, request)) == (obstacle == "nothing")


@pytest.mark.parametrize(
    ("facts", "options", "saved"),
    [
        ({"may_save": False}, {}, set()),
        ({}, {"store": False}, set()),
        ({}, {"salt": UNSHARED}, set()),
        ({"decoded": False}, {"prompt": 8}, {(0, 4), (0, 8)}),
        ({}, {"max_store_tokens": 11}, {(0, 4), (0, 8), (1, 4), (1, 8)}),
        ({"most_pins": 1}, {}, {(0, 4), (0, 8), (0, 12)}),
        ({"decoded_only": True}, {"prompt": 8}, {(0, 12), (1, 12)}),
        ({"decoded_only": True}, {"prompt": 12}, set()),
        ({"decoded_only": True, "ahead": 1}, {"prompt": 12}, {(0, 12)}),
    ],
    ids=["role", "option", "salt", "only prompts", "token limit", "pins", "decode engine", "no whole block", "draft"],
)
def test_a_request_saves_only_what_its_engine_and_its_options_allow(facts, options, saved):
    core = Core(WINDOW, **facts)
    request = core.add(**options)
    in_steps = core.compute(request, 13)
    assert {*in_steps, *saved_at_the_end(core, request)} == saved


@pytest.mark.parametrize("limit", [0, 8])
def test_the_end_saves_nothing_beyond_the_token_limit_that_a_step_has_passed(limit):
    core = Core(WINDOW)
    request = core.add(max_store_tokens=limit)
    request.append_output_token_ids([1] * 7)
    core.compute(request, 13)
    assert set(saved_at_the_end(core, request)) == {(1, end) for end in range(4, limit + 1, 4)}


def test_an_engine_that_records_neither_keeps_nor_saves_a_window():
    core = Core(WINDOW, recorder=mock.Mock())
    request = answered(core)
    assert not keeps_blocks(core)
    assert saved_at_the_end(core, request) == {}


def test_the_end_of_an_answer_also_waits_for_the_check_of_copies():
    core = Core(replace(WINDOW, replicas=2), num_ranks=2)
    request = answered(core)
    window = core.blocks(request, (1, 8), (1, 12))
    core.finish(request)
    assert (core.step(), core.held()) == ({}, set(window.values()))


def test_a_drafts_last_window_is_saved_only_where_the_request_has_read_it():
    core = Core(LAST_WINDOW)
    assert set(saved_at_the_end(core, answered(core))) == {(1, 12)}


# -- the window that an answer keeps -------------------------------------------


@pytest.mark.parametrize("ahead", [0, 1, 3])
def test_a_window_that_vllm_frees_stays_until_the_answer_cannot_end_there(ahead):
    for last in range(10, 20):
        core = Core(WINDOW, ahead=ahead)
        request = core.add()
        table = core.blocks(request, *((1, end) for end in range(4, 24, 4)))
        final = (last - max(0, ahead - 1)) // 4 * 4
        window = {piece: table[piece] for piece in ((1, final - 4), (1, final))}
        for computed in range(6, last + 1):
            core.compute(request, computed)
            for end in range(4, computed - WINDOW.window + 1, 4):
                core.put(request, 1, end, NO_BLOCK)
            assert core.held() >= set(window.values())
        core.side.apply_reports(map(done, core.schedule(request, 1)))
        assert (table[1, 4] in core.held()) == (final == 8)
        assert saved_at_the_end(core, request).items() >= window.items()


def test_a_step_with_draft_tokens_keeps_each_window_that_it_passes():
    core = Core(WINDOW)
    request = answered(core, 9)
    window = core.blocks(request, (1, 12), (1, 16))
    core.step(request, 8)
    request.append_output_token_ids([1] * 8)
    core.put(request, 1, 12, NO_BLOCK)
    core.step(request, 1)
    assert saved_at_the_end(core, request) == window


@pytest.mark.parametrize("is_listed", [True, False], ids=["listed", "admitted in the same step"])
def test_a_preempted_request_neither_keeps_nor_saves_its_old_window(is_listed):
    core = Core(WINDOW)
    request = answered(core)
    core.preempt(request)
    if is_listed:
        core.step(preempted_req_ids={"r"})
        assert core.is_idle()
    core.admit(request, hit=0)
    assert not keeps_blocks(core)
    core.compute(request, 14)
    window = core.blocks(request, (1, 8), (1, 12))
    assert saved_at_the_end(core, request) == window


@pytest.mark.parametrize(
    ("group", "decoded", "prompt"),
    [(WINDOW, False, 6), (WINDOW, True, 12), (STATE, True, 6), (LAST_WINDOW, True, 6)],
)
def test_only_the_window_of_a_stored_answer_is_kept(group, decoded, prompt):
    core = Core(group, decoded=decoded)
    answered(core, prompt=prompt)
    assert not keeps_blocks(core)


def test_a_reset_takes_the_kept_windows():
    core = Core(WINDOW)
    core.preempt(answered(core))
    assert core.pool.reset_prefix_cache()


# -- states that vLLM hands over or has cached -----------------------------------


@pytest.mark.parametrize("end", [8, 10], ids=["whole", "tail"])
@pytest.mark.parametrize("fate", ["cached", "given away", "cached anew"])
def test_a_handed_state_is_saved_from_its_copy_while_vllm_caches_the_copy(fate, end):
    core = Core(STATE, tail_unit=2)
    request = answered(core, 7, prompt=11)
    copy = core.cached_copy(1, end)
    core.cache(core.block(request, 1, end), 1, 2)
    if fate != "cached":
        core.pool.evict_blocks({copy})
    if fate == "cached anew":
        core.cache(copy, 1, 4)
    saved = core.blocks(request, (0, 8))
    if fate == "cached":
        saved |= core.blocks(request, (0, end)) | {(1, end): copy}
    assert core.step(request, 4, [(1, copy, end)]) == saved


def test_a_tail_needs_the_state_of_each_group():
    core = Core(STATE, SECOND_STATE, tail_unit=2)
    request = answered(core, 6, prompt=7)
    assert core.step(request, 1, [(1, core.cached_copy(1, 6), 6)]) == {}


@pytest.mark.parametrize(("tail_unit", "saved"), [(2, {(0, 6), (1, 6)}), (0, set())], ids=["tails", "no tails"])
def test_a_state_behind_the_last_whole_block_is_saved_only_where_a_hit_can_end(tail_unit, saved):
    core = Core(STATE, decoded=False, tail_unit=tail_unit, hash_block_size=2)
    request = answered(core, 4, prompt=7)
    assert set(core.step(request, 3, [(1, core.cached_copy(1, 6), 6)])) == saved


@pytest.mark.parametrize("computed_before", [0, 7])
def test_a_tail_needs_a_step_of_this_admission_that_computes_its_attention(computed_before):
    core = Core(STATE, tail_unit=2)
    request = answered(core, computed_before, prompt=7)
    core.preempt(request)
    core.admit(request, hit=6)
    handed = [(1, core.cached_copy(1, 6), 6)]
    assert core.step(request, 0, handed) == {}
    core.side.ended_within_block(request, handed)
    assert saved_at_the_end(core, request) == {}


@pytest.mark.parametrize(
    ("facts", "options", "is_saved"),
    [
        ({}, {"max_store_tokens": 6}, True),
        ({}, {"max_store_tokens": 5}, False),
        ({"decoded_only": True}, {"prompt": 6}, True),
        ({"decoded_only": True}, {}, False),
    ],
    ids=["at the limit", "beyond the limit", "the decode engine's", "the prefill engine's"],
)
@pytest.mark.parametrize("is_handed", [True, False], ids=["handed", "hit"])
def test_a_tail_is_saved_only_within_the_tokens_that_the_engine_stores(is_handed, facts, options, is_saved):
    core = Core(STATE, tail_unit=2, **facts)
    options = {"prompt": 7} | options
    request = answered(core, 6, hit=0 if is_handed else 6, **options)
    copy = core.cached_copy(1, 6)
    saved = core.step(request, 1, [(1, copy, 6)] if is_handed else ())
    assert ((1, 6) in saved) == is_saved


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_the_tail_of_an_aborted_request_is_pinned_at_once_unless_saves_have_stopped(obstacle):
    core = Core(STATE, tail_unit=2)
    request = answered(core, 6, prompt=7)
    state = core.block(request, 1, 6)
    tail = core.blocks(request, (0, 6), (1, 6)) if obstacle == "nothing" else {}
    core.cache(state, 1, 6)
    OBSTACLES[obstacle](core, request)
    core.side.ended_within_block(request, [(1, state, 6)])
    core.finish(request)
    assert core.held() == set(tail.values())
    assert core.step() == tail


@pytest.mark.parametrize(
    ("end", "owner_runs", "is_saved"),
    [(6, True, False), (6, False, True), (8, True, True)],
    ids=["running owner", "no owner", "whole block"],
)
def test_a_hit_state_is_not_read_where_its_owner_writes_again(end, owner_runs, is_saved):
    core = Core(STATE, tail_unit=2)
    owner = answered(core, end, name="owner", prompt=11)
    state = core.block(owner, 1, end)
    core.cache(state, 1, end)
    if not owner_runs:
        core.preempt(owner)
    saved = core.step(core.add(prompt=11, hit=end), 1)
    assert saved.get((1, end)) == (state if is_saved else None)


def test_a_state_waits_for_the_token_that_its_name_needs():
    core = Core(STATE, tail_unit=2, ahead=2)
    request = core.add()
    handed = [(1, core.cached_copy(1, 6), 6)]
    steps = [core.step(request, 6, handed), core.step(request, 1), core.step(request, 1)]
    assert [(1, 6) in saved for saved in steps] == [False, False, True]


# -- blocks that a draft model has computed with other next tokens ----------------


@pytest.mark.parametrize("next_token", [1, 2], ids=["same token", "other token"])
@pytest.mark.parametrize("when", ["step", "end"])
def test_a_hit_block_is_saved_only_with_the_next_token_that_it_was_computed_with(when, next_token):
    core = Core(DRAFT_WINDOW, **MIXES_DRAFTS)
    maker = core.add("maker", prompt=4, store=False)
    maker.append_output_token_ids(next_token)
    block = core.block(maker, 1, 4)
    core.cache(block, 1, 4)
    core.compute(maker, 5)
    core.finish(maker)
    request = core.add(hit=4)
    core.put(request, 1, 4, block)
    saved = core.compute(request, 9)
    if when == "step":
        assert ((1, 4) in saved) == (next_token == 1)
    else:
        assert bool(saved_at_the_end(core, request)) == (next_token == 1)


def test_a_preempted_request_does_not_own_the_blocks_that_it_hits_afterwards():
    core = Core(DRAFT_FULL, **MIXES_DRAFTS)
    request = answered(core, 1, prompt=9)
    core.preempt(request)
    core.admit(request, hit=4)
    assert set(core.compute(request, 9)) == {(0, 8), (1, 8)}


@pytest.mark.parametrize(("tail_unit", "saved"), [(0, set()), (2, {(0, 8), (1, 8)})], ids=["no tails", "tails"])
def test_a_block_in_which_a_hit_has_ended_is_the_requests_own_only_with_tails(tail_unit, saved):
    core = Core(DRAFT_FULL, **MIXES_DRAFTS, tail_unit=tail_unit, hash_block_size=2)
    assert set(core.compute(core.add(prompt=9, hit=6), 9)) == saved


def test_a_hit_state_does_not_depend_on_the_next_token():
    core = Core(STATE, **MIXES_DRAFTS)
    state = core.cached_copy(1, 4)
    assert core.compute(core.add(hit=4), 6) == {(1, 4): state}


# -- reports -------------------------------------------------------------------


def test_a_report_counts_also_with_the_output_of_an_earlier_step():
    """A poll adds its reports to the oldest step in flight."""
    core = Core(WINDOW)
    request = core.add()
    core.schedule(request, 2)
    (job,) = core.schedule(request, 2)
    core.side.apply_reports([done(job)])
    assert not core.side.has_open_jobs()
