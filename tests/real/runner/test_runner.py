"""Real engines on vLLM's GPU runner save, restart and hit. An engine without a connector says what is right."""

import dataclasses

import pytest

from tests.real.runner import judge
from tests.real.runner.cases import CASES, LOSES_AN_OBJECT, MANY_BLOCKS, WITH_NAN, WRITE_BACK
from tests.real.runner.emulated.install import TRITON_ATTENTION
from tests.real.runner.hooks import real_orders, simulated_orders
from tests.support.releases import since

pytestmark = [
    pytest.mark.long,
    pytest.mark.needs_newest_vllm,
    pytest.mark.starts_first,
    since(36),
    pytest.mark.timeout(1800),  # the interpreter needs minutes for a hybrid model with a draft
]

TOLERANCE = 2e-4
"""Of a log probability in float32. A hit or another batch changes only the rounding."""


def without_connector(run_engine, case, scenes):
    """It has a large local prefix cache, and never restarts."""
    cached = dataclasses.replace(case, flags=case.flags | {"enable_prefix_caching": True})
    return run_engine(cached, ["save", *scenes], MANY_BLOCKS, connector=False).answers


def wrong_answers(life, expected):
    def is_right(name, answer):
        logprobs = pytest.approx(expected[name]["logprobs"], abs=TOLERANCE)
        return answer["tokens"] == expected[name]["tokens"] and answer["logprobs"] == logprobs

    return [name for name, answer in life.answers.items() if not is_right(name, answer)]


def hits(answers):
    return {name: answer["hit"] for name, answer in answers.items() if name.startswith("hit")}


def assert_keeps_the_rules(life, expected):
    assert not wrong_answers(life, expected), "wrong answers"
    for number, rank in enumerate(life.ranks):
        assert not judge.races(rank), "wrong KV on a GPU"
        assert not judge.early_frees(life.scheduler, rank), "wrong KV on a GPU"
        assert not judge.late_preparations(rank), "wrong KV on a GPU"
        assert real_orders(rank) == simulated_orders(life.config, number)
    assert life.config.scheduler_config.async_scheduling
    assert life.config.cache_config.enable_extensible_kv_cache
    assert (life.figures["faults"], life.figures["blocks_pinned"]) == ({}, 0)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.short) if name == "hybrid" else name for name in CASES]
)
def test_a_restarted_engine_hits_and_answers_as_without_a_connector(run_engine, name):
    case = CASES[name]
    first = run_engine(case, ["save"], MANY_BLOCKS)
    restarted = run_engine(case, case.scenes, case.few_blocks)
    expected = without_connector(run_engine, case, case.scenes)

    assert_keeps_the_rules(first, expected)
    assert_keeps_the_rules(restarted, expected)
    assert hits(restarted.answers) == hits(expected)
    assert min(hits(expected).values()) > 0

    # The story has reached what it is about.
    if "hit" in case.scenes:
        assert bool(restarted.jobs["early load"]) == ("pipeline_parallel_size" not in case.flags)
    if "failed_load" in case.scenes:
        assert restarted.figures["load_jobs"]["failed"] > 0
        assert restarted.answers[LOSES_AN_OBJECT]["hit"] < expected[LOSES_AN_OBJECT]["hit"]
    if {"preemption", "priorities", "pause"} & set(case.scenes):
        assert restarted.count("preempted") > 0
    if restarted.config.speculative_config:
        assert restarted.count("accepted_drafts") > 0
    if "hybrid" in case.model:
        assert {"event": "call", "name": "zero_block_ids"} in restarted.ranks[0]
    if "prefix_match_unit" in case.flags:
        assert {"event": "call", "name": "copy_kv_cache_blocks_inplace"} in restarted.ranks[0]


def test_an_evicted_prompt_is_written_back_and_gives_the_same_answer(run_engine):
    life = run_engine(WRITE_BACK, WRITE_BACK.scenes, WRITE_BACK.few_blocks)
    expected = run_engine(WRITE_BACK, WRITE_BACK.scenes, MANY_BLOCKS, connector=False).answers
    assert_keeps_the_rules(life, expected)
    assert hits(life.answers) == hits(expected) == {"hit after a write-back": 64}
    (load,) = [job for job in judge.of_kind(life.ranks[0], "job") if job["kind"] != "save"]
    assert len(load["blocks"]) == 4


def test_the_output_of_a_step_keeps_only_the_request_with_nan_out_of_the_store(run_engine):
    life = run_engine(WITH_NAN, WITH_NAN.scenes, WITH_NAN.few_blocks)
    assert hits(life.answers) == {"hit before": 16, "hit after": 16, "hit faulty": 0}, "wrong KV"
    assert life.figures["faults"]["NaN in KV"] == 2  # the scheduler's count, so no save had to find it
    assert life.jobs["save"] == 2


def test_tritons_own_attention_reads_what_was_loaded(run_engine):
    case, scenes = CASES["no local prefix cache"], ["short_hit"]
    life = run_engine(case, scenes, case.few_blocks, **{TRITON_ATTENTION: "1"})
    expected = without_connector(run_engine, case, scenes)
    assert_keeps_the_rules(life, expected)
    assert life.answers["hit"]["hit"] == expected["hit"]["hit"] > 0


def test_a_save_whose_fence_lies_before_the_draft_is_rejected(run_engine):
    life = run_engine(CASES["draft"], ["save"], MANY_BLOCKS, mistake="save_fence_before_the_draft")
    assert [kind for kind, _ in judge.races(life.ranks[0])] == ["save"] * life.jobs["save"] != []


def test_an_early_load_whose_fence_is_one_step_too_old_is_rejected(run_engine):
    case = CASES["draft"]
    run_engine(case, ["save"], MANY_BLOCKS)
    life = run_engine(case, ["hit_behind_a_request"], case.few_blocks, mistake="early_load_fence_one_step_too_old")
    assert [kind for kind, _ in judge.races(life.ranks[0])] == ["early load"]


def test_a_failed_load_that_vllm_does_not_hear_of_gives_a_wrong_answer(run_engine):
    case, scenes = CASES["hybrid"], ["failed_load"]
    run_engine(case, ["save"], MANY_BLOCKS)
    life = run_engine(case, scenes, case.few_blocks, mistake="failed_load_is_not_told")
    assert wrong_answers(life, without_connector(run_engine, case, scenes)) == [LOSES_AN_OBJECT]
