"""Past bugs of connectors within one engine, as listed in `chosen_one_engine.txt`."""

import importlib

from tests.conformance.past_bugs.case import Case, rewrite
from tests.conformance.past_bugs.fixes.offloading import (
    SCHEDULER,
    STEPS,
    _small_cpu_cache,
    driven,
    loads_wrong_kv,
    offloading,
    scheduler_class,
)
from tests.conformance.past_bugs.fixes.stores import asserts_in, mooncake, multi, store_and_forget, vllm_class

# -- vllm-47046 ------------------------------------------------------------


def _mooncake_and_offloading():
    return multi(mooncake(), offloading())


def _overlook_loads_of_siblings(setup):
    rewrite(setup, scheduler_class(), "_update_state_after_alloc", "in enumerate(blocks.blocks):", "in ():")


def _load_of_a_sibling_is_stored(target):
    with driven(target, num_blocks=6, max_model_len=20) as driver:
        store_and_forget(driver, "wxyz")
        driver.do_hold(0, "copy_out")
        driver.do_add("a", "ab", tail=1, tokens=1)
        driver.do_steps(4)
        driver.do_add("is loaded into the blocks of a", "wxyz", tail=1, tokens=1)
        driver.do_step()
        driver.do_open()
        driver.do_finish()
        while driver.world.objects:  # so that the next hit comes from the CPU cache
            driver.do_evict(0)
        return loads_wrong_kv(driver, "ab")


# -- vllm-43516 ------------------------------------------------------------


def _drop_the_last_block_twice(setup):
    coordinator = vllm_class("mooncake.store.coordinator", "MooncakeStoreCoordinator")
    rewrite(setup, coordinator, "load_mask", "apply_eagle=False,", "")


def _last_block_of_a_hit_is_not_loaded(target):
    with driven(target, draft=True) as driver:
        store_and_forget(driver, "abc")
        driver.do_add("again", "abc", tail=1, tokens=2)
        driver.do_until_running()
        engine = driver.engine
        last = engine.loaded["again"] // engine.shape.block_size - 1
        block, name = engine.tables()["again"][last], bytes(engine.requests["again"].block_hashes[last])
        return tuple(engine.ranks[0].cells[0, 0][block].tolist()) != engine.image(name, 0, 0, engine.weights)


# -- vllm-46231 ------------------------------------------------------------


def _look_up_while_stores_run(setup):
    rewrite(setup, scheduler_class(), "get_num_new_matched_tokens", "if req_status.transfer_jobs:", "if False:")


def _load_beside_a_store_ends_the_engine(target):
    """A lookup waits if it meets a block that is being stored, so the hit must end before that block."""
    with driven(target, depth=2, max_num_batched_tokens=32) as driver:
        store_and_forget(driver, "ab")
        driver.do_hold(0, "put")
        driver.do_add("a", "abc", tail=1, tokens=12)
        driver.do_until_running()
        driver.do_step()
        driver.do_add("evicts the second block of a", "uvwxyz", tail=0, tokens=1)
        driver.do_steps(3)
        driver.do_preempt()
        driver.do_until_preempted()
        driver.do_uncache()
        return asserts_in("update_state_after_alloc", driver.do_steps, STEPS)


# -- vllm-44599 ------------------------------------------------------------


def _end_a_hit_within_a_block(setup):
    setup.patch(importlib.import_module(SCHEDULER), "resolve_mamba_align_size", lambda *_: None)


def _state_is_ahead_of_the_hit(target):
    from kvledger_conformance.engine import oracle
    from kvledger_conformance.engine.compat import STATE

    with driven(target, windows=(None, STATE), num_blocks=25) as driver:
        engine = driver.engine
        driver.do_add("gives the fixed version a shorter hit", "a", tail=1, tokens=1)
        driver.do_finish()
        store_and_forget(driver, "ab")
        driver.do_add("a", "ab", tail=0, tokens=2)
        driver.do_step()
        engine.catch_up()
        size, hit = engine.shape.block_size, engine.requests["a"].prompt_token_ids[: engine.loaded["a"]]
        block = engine.tables_by_group()["a"][engine.shape.group(1)][(len(hit) - 1) // size]
        right = oracle.block_image(hit, size, 1, 0, engine.weights, state=True)
        return tuple(engine.ranks[0].cells[1, 0][block].tolist())[:1] != right


CASES = [
    Case(
        id="vllm-47046",
        connector="OffloadingConnector",
        bug="A store still read the blocks of a finished request when another child of MultiConnector loaded into them.",
        vllm="0.36.0",
        target=_mooncake_and_offloading,
        take_back=_overlook_loads_of_siblings,
        confirm=_load_of_a_sibling_is_stored,
    ),
    Case(
        id="vllm-43516",
        connector="MooncakeStoreConnector",
        bug="With an EAGLE draft model, the last block of a hit was not loaded, so the request computed on wrong KV.",
        vllm="0.32.0",
        target=mooncake,
        take_back=_drop_the_last_block_twice,
        confirm=_last_block_of_a_hit_is_not_loaded,
    ),
    Case(
        id="vllm-46231",
        connector="OffloadingConnector",
        bug="A preempted request got a hit before its store was reported, and an assertion ended the engine.",
        vllm="0.32.0",
        target=_small_cpu_cache,
        take_back=_look_up_while_stores_run,
        confirm=_load_beside_a_store_ends_the_engine,
    ),
    Case(
        id="vllm-44599",
        connector="OffloadingConnector",
        bug="A hit of a whole prompt ended one token early, but the loaded recurrent state already included that token.",
        vllm="0.32.0",
        target=offloading,
        take_back=_end_a_hit_within_a_block,
        confirm=_state_is_ahead_of_the_hit,
    ),
]
