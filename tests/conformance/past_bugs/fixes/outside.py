"""Past bugs of LMCache and PegaFlow, whose connectors live outside vLLM's tree."""

import importlib
import threading

from tests.conformance.past_bugs.case import Case, rewrite
from tests.conformance.past_bugs.fixes.outside_targets import (
    LMCACHE,
    PEGAFLOW,
    answer_is_wrong,
    empty_lmcache,
    lmcache,
    lmcache_adapter,
    pegaflow,
    raises,
    rewrite_all,
    serve,
    unchecked,
)

ROLLED_BACK = "if num_current_tokens < len(request_tracker.token_ids):"


def ignore_local_hit_at_resume(setup):
    """As LMCache 0.3.10.post2; 0.3.11 has the fix."""
    adapter = lmcache_adapter()
    changes = {
        "max(lmcache_cached_tokens, load_spec.vllm_cached_tokens)": "lmcache_cached_tokens",
        ROLLED_BACK: ROLLED_BACK.replace("if", "if not preempted and"),  # a later fix, which would shorten the old list
    }
    rewrite_all(setup, adapter.LMCacheConnectorV1Impl, "build_connector_meta", changes)
    old_list = "self.token_ids[: lmcache_cached_tokens + len(new_token_ids)]"
    rewrite(setup, adapter.RequestTracker, "update", "all_token_ids[:num_tokens_needed]", old_list)


def resume_ends_engine(target):
    """LMCache saves only prompts, so vLLM's own cache has more of a request that has generated a block."""
    with unchecked(target) as driver:
        driver.do("add", name="a", blocks="a", tail=1, tokens=12)
        driver.do("steps", count=6)
        driver.do("preempt")
        driver.do("until_preempted")
        return raises(driver, "finish", "Preempted request a has num_computed_tokens")


def keep_tokens_after_failed_load(setup):
    """As LMCache 0.3.15; 0.4.2 has the fix."""
    impl = lmcache_adapter().LMCacheConnectorV1Impl
    rewrite(setup, impl, "build_connector_meta", ROLLED_BACK, "if False:")
    # The check of the lengths was an assertion then. Only later releases skip the save instead.
    assertion = 'assert len(slot_mapping) == len(token_ids), "more tokens than slots"\n        if False:'
    rewrite(setup, impl, "wait_for_save", "if len(slot_mapping) != len(token_ids):", assertion)


def failed_load_ends_engine(target):
    with unchecked(target) as driver:
        serve(driver, "first", "ab")
        driver.do("forget")
        driver.engine.before_load = empty_lmcache
        driver.do("add", name="second", blocks="ab", tail=1, tokens=2)
        driver.do("step")
        return raises(driver, "finish", "more tokens than slots")


def do_not_wait_at_preemption(setup):
    """As PegaFlow 0.0.7, which had no such hook; 0.0.8 has the fix."""
    connector = importlib.import_module("pegaflow.connector").PegaKVConnector
    setup.patch(connector, "handle_preemptions", lambda *_: None)


def late_save_reads_reused_blocks(target):
    with unchecked(target) as driver:
        worker, reused = driver.engine.ranks[0].connector._worker, threading.Event()
        save = worker._save_batch

        def late_save(batch):
            reused.wait(3)  # with the fix, the preempting step waits for this save, so the time runs out
            save(batch)

        worker._save_batch = late_save
        driver.do("add", name="first", blocks="ab", tail=3, tokens=8)
        driver.do("step")
        driver.do("preempt")
        driver.do("until_preempted")
        driver.engine.ranks[0].spoil([block.block_id for block in driver.engine.pool.blocks if not block.ref_cnt])
        reused.set()
        driver.do("abort", name="first")
        driver.do("finish")
        driver.do("forget")
        serve(driver, "second", "ab")
        return answer_is_wrong(driver, "second")


def save_from_start_of_table(setup):
    """As PegaFlow before 0.19.1."""
    scheduler = importlib.import_module("pegaflow.connector.scheduler").SchedulerConnector
    without_hit = "group[hash_start - base_block_idx :][:new_blocks]"
    rewrite(setup, scheduler, "_consume_full_block_saves", "group[hash_start : hash_start + new_blocks]", without_hit)


def longer_prompt_is_saved_wrong(target):
    with unchecked(target) as driver:
        for name, blocks in (("first", "a"), ("longer", "ab"), ("again", "ab")):
            driver.do("forget")
            serve(driver, name, blocks)
        return answer_is_wrong(driver, "again")


_LMCACHE = {"connector": "LMCache", "vllm": "0.32.0", "target": lmcache, "requirements": LMCACHE}
_PEGAFLOW = {"connector": "PegaFlow", "vllm": "0.32.0", "target": pegaflow, "requirements": PEGAFLOW}

CASES = [
    Case(
        id="lmcache-2243",
        bug="An assertion ends the engine when a request resumes, and vLLM's own cache has more of it than LMCache.",
        take_back=ignore_local_hit_at_resume,
        confirm=resume_ends_engine,
        **_LMCACHE,
    ),
    Case(
        id="lmcache-2516",
        bug="After a failed load, the connector counts the recomputed tokens twice, and an assertion ends the engine.",
        take_back=keep_tokens_after_failed_load,
        confirm=failed_load_ends_engine,
        **_LMCACHE,
    ),
    Case(
        id="pegaflow-48",
        bug="A save still reads the blocks of a preempted request when their next owner writes them.",
        take_back=do_not_wait_at_preemption,
        confirm=late_save_reads_reused_blocks,
        **_PEGAFLOW,
    ),
    Case(
        id="pegaflow-210",
        bug="After a hit, the first blocks of the request are saved under the hashes of the blocks behind the hit.",
        take_back=save_from_start_of_table,
        confirm=longer_prompt_is_saved_wrong,
        **_PEGAFLOW,
    ),
]
