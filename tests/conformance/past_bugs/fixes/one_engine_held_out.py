"""The held-out cases of `chosen_one_engine.txt`."""

import dataclasses
import importlib

from tests.conformance.past_bugs.case import Case, rewrite
from tests.conformance.past_bugs.fixes.offloading import SIMPLE_MANAGER, STEPS, driven, offloading, scheduler_class
from tests.conformance.past_bugs.fixes.stores import asserts_in, mooncake, store_and_forget, vllm_class


def _answer_comes_back_wrong(driver, name):
    """Whether a request that continues an earlier one has wrong KV in its blocks, after the local cache has forgotten it."""
    engine = driver.engine
    driver.do_forget()
    driver.do_follow("again", name, keep=engine.shape.max_model_len, new=1, tokens=2)
    driver.do_until_running()
    table, names = engine.tables()["again"], engine.requests["again"].block_hashes
    return any(
        tuple(cells[block].tolist()) != engine.image(bytes(block_name), layer, head, engine.weights)
        for (layer, head), cells in engine.ranks[0].cells.items()
        for block, block_name in zip(table, names, strict=False)
    )


# -- vllm-54288 ------------------------------------------------------------


def _offloading_with_answers():
    return offloading().with_options(offload_prompt_only=False)


def _store_the_last_sampled_token(setup):
    rewrite(setup, scheduler_class(), "_build_store_jobs", "req.num_tokens - 1)", "req.num_tokens)")


def _slot_that_was_never_computed_is_stored(target):
    with driven(target) as driver:
        driver.do_add("a", "a", tail=1, tokens=3)
        driver.do_steps(STEPS)
        return _answer_comes_back_wrong(driver, "a")


# -- vllm-54872 ------------------------------------------------------------


def _tiers():
    from kvledger_conformance.connectors.offloading_tiers import offloading_tiers

    return offloading_tiers


def _take_results_of_earlier_lookups(setup):
    """Later fixes keep the state of a running lookup, and drain in each step. They would hide the bug."""
    manager = importlib.import_module("vllm.v1.kv_offload.async_lookup").AsyncLookupManager
    rewrite(setup, manager, "drain_results", " or state.generation != generation", "")
    rewrite(setup, manager, "cleanup", " and state.phase is not LookupPhase.IN_FLIGHT", "")
    rewrite(setup, manager, "flush", "self.drain_results()", "pass")


def _second_result_ends_the_engine(target):
    with driven(dataclasses.replace(target, holds=("exists",))) as driver:
        driver.do_hold(0, "exists", call=True)
        driver.do_add("leaves", "ab", tail=1, tokens=1)
        driver.do_step()
        driver.do_abort("leaves")
        driver.do_step()
        driver.do_add("asks again", "ab", tail=1, tokens=1)
        driver.do_step()
        driver.do_open()
        return asserts_in("drain_results", driver.do_steps, STEPS)


# -- vllm-51362 ------------------------------------------------------------


def _save_states_from_the_null_block(setup):
    """The later #51358 takes recurrent states out of the save by position, which would hide the bug."""
    coordinator = vllm_class("mooncake.store.coordinator", "MooncakeStoreCoordinator")
    rewrite(setup, coordinator, "store_mask", "exclude_mamba=True,", "")
    sender = vllm_class("mooncake.store.worker", "KVCacheStoreSendingThread")
    rewrite(setup, sender, "_handle_request", "group_blocks[block_idx] == NULL_BLOCK_ID", "False")


def _null_block_is_stored(target):
    from kvledger_conformance.engine.compat import STATE

    with driven(target, windows=(None, STATE), unit=2, num_blocks=25) as driver:
        driver.do_fault("put", "code")
        driver.do_add("a", "abc", tail=0, tokens=2)
        driver.do_steps(STEPS)
        return driver.engine.odd_objects > 0


# -- vllm-59862 ------------------------------------------------------------


def _simple_cpu():
    from kvledger_conformance.connectors.simple_cpu import simple_cpu

    return simple_cpu


def _keep_pins_of_lookups_over_reset(setup):
    manager = importlib.import_module(SIMPLE_MANAGER).SimpleCPUOffloadScheduler
    release = "self._free_pending_cpu_hit(pending)\n    self._pending_cpu_hits.clear()"
    rewrite(setup, manager, "reset", release, "pass")


def _waiting_hit_prevents_a_reset(target):
    with driven(target, num_blocks=9) as driver:
        store_and_forget(driver, "abcd")
        driver.do_add("takes the blocks", "vwxyz", tail=1, tokens=8)
        driver.do_steps(3)
        driver.do_add("waits with a hit", "abcd", tail=1, tokens=1)
        driver.do_steps(2)
        return not driver.engine.scheduler.reset_prefix_cache(reset_running_requests=True, reset_connector=True)


CASES = [
    Case(
        id="vllm-54288",
        connector="OffloadingConnector",
        bug="A block that ended with a request's last sampled token was stored, although that token has no KV.",
        vllm="0.32.0",
        target=_offloading_with_answers,
        take_back=_store_the_last_sampled_token,
        confirm=_slot_that_was_never_computed_is_stored,
        held_out=True,
    ),
    Case(
        id="vllm-54872",
        connector="OffloadingConnector",
        bug="The late result of an aborted request's lookup was taken for that of a newer one, whose own result ended the engine.",
        vllm="0.36.0",
        target=_tiers,
        take_back=_take_results_of_earlier_lookups,
        confirm=_second_result_ends_the_engine,
        held_out=True,
    ),
    Case(
        id="vllm-51362",
        connector="MooncakeStoreConnector",
        bug="A save took the null block for a recurrent state that vLLM had given back, and stored it under a valid key.",
        vllm="0.32.0",
        target=mooncake,
        take_back=_save_states_from_the_null_block,
        confirm=_null_block_is_stored,
        held_out=True,
    ),
    Case(
        id="vllm-59862",
        connector="SimpleCPUOffloadConnector",
        bug="The hit of a request that waited for blocks stayed pinned, so a reset of the CPU cache failed.",
        vllm="0.32.0",
        target=_simple_cpu,
        take_back=_keep_pins_of_lookups_over_reset,
        confirm=_waiting_hit_prevents_a_reset,
        held_out=True,
    ),
]
