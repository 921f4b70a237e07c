"""Plays fixed seeds. `./dev compare` searches new seeds for longer."""

import copy
from dataclasses import replace
from typing import NamedTuple
from unittest import mock

import pytest

from bench.harness import IN_TREE, KVLEDGER, RAW
from bench.simulated.link import STAGING_TOKENS
from kvledger.scheduler.lookup.look_ahead import Reach
from kvledger.vllm_glue.free_queue import FreeQueue
from tests.simulated.differential import search
from tests.simulated.differential.engine import Outcome, Served, running_store
from tests.simulated.differential.rules import CROWDED, LATE_SAVE, PINNED_END, SWAP
from tests.simulated.differential.workloads import (
    COLD,
    FORGETFUL,
    INSTANT,
    RESET,
    USUAL,
    WARM,
    Ask,
    Setup,
    Workload,
    draw_long_queue,
)
from tests.support.releases import since

# The in-tree connector's threads end by SystemExit.
pytestmark = [
    pytest.mark.starts_first,
    since(36),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning"),
]
SEEDS = (6, 11, 12, 24, 21, 9, 14, 16, 821103751)
"""The first five have found faults. The others have a sliding window, priorities, recurrent state, and a cache that turns over
during a save."""


class Case(NamedTuple):
    """The seed and the workloads that show a known loss. Only the last workload is judged."""

    loss: str
    rules: list[str]
    seed: int
    workloads: list[int]
    has_instant_copies: bool = False
    writes_back: bool = False


KNOWN_LOSSES = {
    "swap": Case(SWAP, ["own cache"], 777335817, [1], has_instant_copies=True),
    "recomputation": Case(PINNED_END, ["first token", "own cache"], 101, [1]),
    "crowded": Case(CROWDED, ["preemptions"], 879941012, [5], has_instant_copies=True),
    "late save": Case(LATE_SAVE, ["idle GPU"], 95494570, [0], writes_back=True),
}


@pytest.fixture(scope="module")
def store():
    with running_store() as client:
        yield client


@pytest.mark.parametrize("seed", SEEDS)
def test_kvledger_does_no_worse(store, seed):
    losses = [loss for comparison in search.compare(*search.draw(seed), store) for loss in comparison.losses()]
    assert [loss for loss in losses if loss.is_finding] == [], (
        f"./dev compare --seed {seed} --count 1 --show --no-fleets"
    )


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(8, id="a stored system prompt"),
        pytest.param(32, id="stored prompts", marks=pytest.mark.long),
        pytest.param(730120016, id="urgent requests while answers expire", marks=pytest.mark.long),
        pytest.param(28, id="an urgent request behind the first lookups", marks=pytest.mark.long),
        pytest.param(56, id="short hits and urgent requests", marks=pytest.mark.long),
    ],
)
def test_a_long_queue_does_no_worse(store, seed):
    (comparison,) = search.compare(*draw_long_queue(seed), store)
    assert comparison.losses() == [], f"./dev compare --seed {seed} --count 1 --show --no-fleets"


@pytest.mark.long
def test_a_connector_that_looks_up_the_whole_queue_at_once_is_noticed(store):
    with mock.patch.object(Reach, "is_filled_by", return_value=False):
        (comparison,) = search.compare(*draw_long_queue(8), store)
    assert [loss.rule for loss in comparison.losses() if loss.is_finding] == ["first token"]


def test_short_prompts_overtake_a_load_with_both_connectors(store):
    """These are the figures of docs/reference/comparison.md."""
    decoding, hit, short = Ask(0.0, 0, 0, 20, 40), Ask(0.1, 1, 128, 8, 1), Ask(0.1, 0, 0, 1500, 1)
    (one,) = search.compare(Setup(), [Workload((decoding, hit, *[short] * 16), WARM)], store)
    first_tokens_s = [outcome.requests[1].first_token_s for outcome in (one.plain[0], one.in_tree, one.ours)]
    assert first_tokens_s == pytest.approx([0.86, 1.70, 1.70], abs=0.01)


def test_a_failed_reset_is_a_finding_although_it_fails_with_the_in_tree_connector_too(store):
    (one,) = search.compare(Setup(), [Workload((Ask(0.0, 1, 2048, 8, 1),), COLD, RESET)], store)
    assert (one.ours.call_succeeded, one.in_tree.call_succeeded) == (True, False)
    one.ours.call_succeeded = False
    assert [(loss.rule, loss.is_finding) for loss in one.losses()] == [("call", True)]


@pytest.mark.parametrize(
    ("seed", "numbers"),
    [
        pytest.param(95494484, [3, 4], id="a save is under way"),  # workload 3 shows kvledger that the store is slow
        pytest.param(95494441, [2], id="urgent requests follow"),
    ],
)
def test_a_slow_lookup_loses_no_hit(store, seed, numbers):
    setup, workloads = search.draw(seed)
    assert search.compare(setup, [workloads[number] for number in numbers], store)[-1].losses() == []


@pytest.fixture(scope="module")
def known(store):
    """A comparison for each known loss."""
    comparisons = {}
    for name, case in KNOWN_LOSSES.items():
        setup, workloads = search.draw(case.seed, writes_back=case.writes_back)
        if case.has_instant_copies:
            setup = replace(setup, copies=INSTANT)
        comparisons[name] = search.compare(setup, [workloads[number] for number in case.workloads], store)[-1]
    return comparisons


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="a known loss; once it is gone, delete its rule")
@pytest.mark.parametrize("name", KNOWN_LOSSES)
def test_a_known_loss_is_gone(known, name):
    assert known[name].losses() == []


@pytest.mark.parametrize("name", KNOWN_LOSSES)
def test_a_known_loss_is_no_finding(known, name):
    case = KNOWN_LOSSES[name]
    assert [(loss.rule, loss.known) for loss in known[name].losses()] == [(rule, case.loss) for rule in case.rules]


def test_a_store_that_keeps_objects_has_what_a_pinned_prompt_loses_in_vllms_cache(store, known):
    forgetful = known["recomputation"]
    (cold,) = search.compare(forgetful.setup, [replace(forgetful.workload, store=COLD)], store)
    assert cold.losses() == []
    assert sum(served.store_hit for served in cold.ours.requests) > 0


def release_at_once(comparison):
    for served in comparison.ours.requests:
        served.released_s = served.ended_s


def evict_after_the_release(comparison):
    for served in comparison.ours.requests:
        served.pinned_at_eviction = 0


def preempt_more(comparison):
    comparison.ours.preemptions += 2


def preempt_beside_pins(comparison):
    comparison.ours.preempted_beside_pins = True


def delay_the_last_request(comparison):
    comparison.ours.requests[9].first_token_s += 2


def delay_a_request_before_the_recomputation(comparison):
    comparison.ours.requests[0].first_token_s += 1.5


def write_nothing_through(comparison):
    comparison.ours.written_through = 0


def idle_after_the_release_too(comparison):
    comparison.ours.idle_s += 0.1


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("swap", release_at_once),
        ("recomputation", delay_the_last_request),
        ("recomputation", delay_a_request_before_the_recomputation),
        ("crowded", preempt_more),
        ("crowded", preempt_beside_pins),
        ("late save", write_nothing_through),
        ("late save", idle_after_the_release_too),
    ],
)
def test_the_same_loss_with_another_cause_or_size_is_a_finding(known, name, change):
    comparison = copy.deepcopy(known[name])
    change(comparison)
    assert KNOWN_LOSSES[name].rules[0] in [loss.rule for loss in comparison.losses() if loss.is_finding]


def test_an_eviction_after_the_release_excuses_neither_the_lost_tokens_nor_their_time(known):
    comparison = copy.deepcopy(known["recomputation"])
    evict_after_the_release(comparison)
    assert [loss.rule for loss in comparison.losses() if loss.is_finding] == ["first token", "own cache"]


@pytest.mark.parametrize(("later_s", "explanation"), [(0, PINNED_END), (1, "")])
def test_a_pinned_end_excuses_a_later_end_only_by_its_recomputation(known, later_s, explanation):
    """The engine without a connector stands for the previous release."""
    comparison = copy.deepcopy(known["recomputation"])
    comparison.earlier = comparison.plain[0]
    comparison.ours.end_s += later_s
    assert [loss.known for loss in comparison.losses() if loss.rule == "end"] == [explanation]


@pytest.mark.parametrize("side", [IN_TREE, KVLEDGER])
def test_a_hit_waits_for_the_simulated_time_of_its_load(store, side):
    workload = Workload((Ask(0.0, 1, 16_384, 8, 1),), WARM)
    instant, timed = (search.outcomes(side, Setup(copies=one), [workload], store)[0] for one in (INSTANT, USUAL))
    waited_s = timed.requests[0].first_token_s - instant.requests[0].first_token_s
    assert waited_s == pytest.approx(16_384 * USUAL.load_s, abs=0.01)


@pytest.mark.parametrize(("side", "pinned_tokens"), [(IN_TREE, 8192), (KVLEDGER, 8192 - STAGING_TOKENS)])
def test_a_save_pins_its_blocks_for_the_simulated_time_of_its_copy(store, side, pinned_tokens):
    workload = Workload((Ask(0.0, 1, 8192, 0, 1), Ask(0.0, 2, 0, 8, 100)))
    (outcome,) = search.outcomes(side, Setup(copies=USUAL), [workload], store)
    saved = outcome.requests[0]
    assert saved.released_s - saved.ended_s == pytest.approx(pinned_tokens * USUAL.save_s, abs=0.05)


@pytest.mark.parametrize(("kind", "broken"), [(FORGETFUL, []), (COLD, ["hit tokens"])])
def test_a_longer_hit_of_the_previous_release_counts_only_if_the_store_keeps_objects(store, kind, broken):
    """With seed 879940995, 0.7.0 hits in vLLM's own cache only because a request overtakes others."""
    (comparison,) = search.compare(Setup(), [Workload((Ask(0.0, 1, 2048, 8, 1),), kind)], store)
    comparison.earlier = copy.deepcopy(comparison.ours)
    comparison.earlier.requests[0].own_hit = 1920
    assert [loss.rule for loss in comparison.losses()] == broken


def test_many_later_hits_do_not_pass_a_request_that_waits_for_a_shared_load(store):
    """vLLM serves requests with blocks first, so each hit that begins to load would also compute before that request."""
    asks = tuple(Ask(0.0, document, 2048, 1024, 1) for document in [1, *range(1, 40)])
    (comparison,) = search.compare(Setup(cache_tokens=262_144), [Workload(asks, WARM)], store)
    assert not comparison.losses()


def test_requests_that_swap_places_in_the_order_of_eviction_hit_as_much_together(store):
    """Document 1 ends while document 2 is still pinned. A long prompt evicts a part of one, and then either returns."""
    before = Ask(0.0, 1, 8000, 8, 3), Ask(0.0, 2, 8000, 8, 1), Ask(3.0, 3, 14_000, 8, 1)
    workloads = [Workload((*before, Ask(6.0, document, 8000, 8, 1)), FORGETFUL) for document in (1, 2)]
    comparisons = search.compare(Setup(cache_tokens=24_576), workloads, store)
    ours = [one.ours.requests[-1].own_hit for one in comparisons]
    plain = [one.plain[0].requests[-1].own_hit for one in comparisons]
    assert sorted(ours) == sorted(plain)


@pytest.mark.parametrize("seed", [12, pytest.param(7, marks=pytest.mark.deep)])
def test_write_back_does_no_worse(store, seed):
    """Both seeds have aborts, resets and late reports."""
    comparisons = search.compare(*search.draw(seed, writes_back=True), store)
    findings = [loss for comparison in comparisons for loss in comparison.losses() if loss.is_finding]
    assert findings == [], f"./dev compare --seed {seed} --count 1 --show --write-back"
    assert sum(comparison.ours.loaded_back for comparison in comparisons) > 0


def documents_return(store, kind, documents, **setup):
    """Twenty documents pass through a cache for twelve, and then these documents return."""
    asks = tuple(Ask(float(turn), document, 2048, 8, 4) for turn, document in enumerate([*range(20), *documents]))
    (comparison,) = search.compare(Setup(cache_tokens=24_576, writes_back=True, **setup), [Workload(asks, kind)], store)
    return comparison


@pytest.mark.parametrize("setup", [{"depth": 1}, {"depth": 2, "late_steps": 1}], ids=str)
def test_write_back_saves_each_document_that_vllm_evicts_at_a_steady_pace(store, setup):
    comparison = documents_return(store, COLD, range(4), **setup)
    assert not comparison.losses()
    assert [served.store_hit for served in comparison.ours.requests[20:]] == [2048] * 4
    assert comparison.ours.requests[19].saved == 0


def own_hits(store):
    comparison = documents_return(store, FORGETFUL, reversed(range(20)))
    assert comparison.ours.written_back > 0
    return [[served.own_hit for served in outcome.requests] for outcome in (comparison.ours, comparison.plain[0])]


def test_write_back_keeps_the_order_of_eviction(store):
    ours, plain = own_hits(store)
    assert ours == plain


@pytest.mark.parametrize("question", [1, 64], ids=["the prompt ends within a block", "the answer begins a block"])
def test_write_back_pins_no_block_that_a_running_request_is_about_to_take(store, question):
    """vLLM would evict the block behind the pins instead, and the first document's hit would end there."""
    asks = Ask(0.0, 1, 14_000, 8, 16), Ask(2.0, 2, 14_016, question, 16), Ask(6.0, 1, 14_000, 8, 1)
    setup = Setup(block=64, cache_tokens=24_576, copies=USUAL, writes_back=True)
    ours, plain = (search.outcomes(side, setup, [Workload(asks)], store)[0] for side in (KVLEDGER, RAW))
    assert ours.written_back > 0
    assert ours.requests[-1].own_hit == plain.requests[-1].own_hit


@pytest.mark.long
def test_a_wrong_write_back_that_makes_its_blocks_young_is_noticed(store):
    def leave_at_far_end(queue, block_ids):
        queue.touched([queue.pool.blocks[block_id] for block_id in block_ids])

    with mock.patch.object(FreeQueue, "put_back", leave_at_far_end):
        ours, plain = own_hits(store)
    assert ours != plain


def test_write_back_adds_no_preemption_when_answers_outgrow_the_cache(store):
    old = [Ask(float(document), document, 2048, 8, 1) for document in range(14)]
    crowd = [Ask(15.0, 20 + number, 2000, 8, 120) for number in range(12)]
    workload = Workload((*old, *crowd, Ask(30.0, 0, 2048, 8, 1)), COLD)
    (comparison,) = search.compare(Setup(cache_tokens=24_576, writes_back=True), [workload], store)
    assert not comparison.losses()
    assert 0 < comparison.ours.preemptions <= comparison.plain[0].preemptions
    assert comparison.ours.loaded_back > 0


def test_an_earlier_commits_outcome_may_have_fields_that_are_gone():
    """0.9.0 notes `asked_s`."""
    fields = {"requests": [{"place": 0, "asked_s": 0.5, "saved": 64}], "end_s": 2.0, "steps": [[0.0, 2.0]]}
    assert Outcome.parse(fields) == Outcome([Served(place=0, saved=64)], end_s=2.0, steps=[(0.0, 2.0)])
