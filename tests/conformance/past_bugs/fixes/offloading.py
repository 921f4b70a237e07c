"""Past bugs of vLLM's `OffloadingConnector` and `SimpleCPUOffloadConnector`."""

import dataclasses
import importlib
import traceback

from tests.conformance.past_bugs.case import Case, rewrite

SCHEDULER = "vllm.distributed.kv_transfer.kv_connector.v1.offloading.scheduler"
SIMPLE_MANAGER = "vllm.v1.simple_kv_offload.manager"
STEPS = 30
"""More steps than any script here needs to become idle."""


def offloading():
    from kvledger_conformance.suite.targets import OFFLOADING

    return OFFLOADING


def _small_cpu_cache():
    """A CPU cache that the running stores of one request can fill."""
    base = offloading()

    def prepare(setup):
        setup.patch(importlib.import_module("kvledger_conformance.store.offloading"), "CHUNKS", 8)
        return base.prepare(setup)

    return dataclasses.replace(base, prepare=prepare)


def _simple_cpu():
    from kvledger_conformance.connectors.simple_cpu import simple_cpu

    return simple_cpu


def scheduler_class():
    return importlib.import_module(SCHEDULER).OffloadingConnectorScheduler


def driven(target, **shape):
    """A driver that passes over broken properties, so that the symptom decides and not the suite."""
    from kvledger_conformance.engine.compat import Shape
    from kvledger_conformance.properties import PROPERTIES
    from kvledger_conformance.suite.driver import driving

    return driving(target, Shape(**shape), past=frozenset(PROPERTIES))


def raised_in(error):
    return traceback.extract_tb(error.__traceback__)[-1].name


def loads_wrong_kv(driver, blocks):
    """Whether a prompt has wrong KV in its blocks when it comes again after the local cache has forgotten it."""
    engine = driver.engine
    driver.do_forget()
    driver.do_add("again", blocks, tail=1, tokens=2)
    driver.do_until_running()
    tables, names = engine.tables_by_group()["again"], engine.requests["again"].block_hashes
    return any(
        tuple(cells[block].tolist()) != engine.image(bytes(name), layer, head, engine.weights)
        for (layer, head), cells in engine.ranks[0].cells.items()
        for block, name in zip(tables[engine.shape.group(layer)], names, strict=False)
        if block
    )


# -- vllm-49285 ------------------------------------------------------------


def _store_all_tokens_after_abort(setup):
    rewrite(setup, scheduler_class(), "_build_store_jobs", "= req.num_computed_tokens\n", "= req.num_tokens\n")


def _half_computed_block_is_stored(target):
    with driven(target, max_num_batched_tokens=6) as driver:
        driver.do_add("a", "ab", tail=1, tokens=1)
        driver.do_step()
        driver.do_abort("a")
        driver.do_steps(STEPS)
        return loads_wrong_kv(driver, "ab")


# -- vllm-49146 ------------------------------------------------------------


def _store_blocks_that_were_never_allocated(setup):
    _store_all_tokens_after_abort(setup)  # this later fix would hide the bug
    state = importlib.import_module(SCHEDULER).RequestOffloadState
    rewrite(setup, state, "storable_chunks", "num_allocated_chunks, ", "")


def _abort_in_the_queue_ends_the_engine(target):
    with driven(target) as driver:
        driver.do_add("a", "ab", tail=1, tokens=1)
        driver.do_abort("a")
        try:
            driver.do_step()
        except AssertionError as error:
            return raised_in(error) == "_build_store_jobs"
        return False


# -- vllm-48102 ------------------------------------------------------------


def _keep_jobs_over_reset(setup):
    rewrite(setup, scheduler_class(), "reset_cache", "status.transfer_jobs.clear()", "pass")


def _step_after_reset_ends_the_engine(target):
    with driven(target) as driver:
        driver.do_add("a", "ab", tail=1, tokens=4)
        driver.do_step()
        driver.do_reset(running=True, connector=True)
        try:
            driver.do_steps(STEPS)
        except KeyError as error:
            return raised_in(error) == "build_connector_meta"
        return False


# -- vllm-42959 ------------------------------------------------------------


def _keep_reused_window_blocks(setup):
    rewrite(setup, scheduler_class(), "_update_req_states", "group_state.block_ids[j] = 0", "pass")


def _reused_window_block_is_stored(target):
    with driven(target, windows=(None, 4), num_blocks=21, max_model_len=40, max_num_batched_tokens=40) as driver:
        driver.do_hold(0, "put")
        driver.do_add("fills the CPU cache", "uvwxyz", tail=0, tokens=1)
        driver.do_step()
        driver.do_add("a", "ab", tail=3, tokens=4)
        driver.do_step()
        driver.do_add("takes all free blocks", "mnopqrst", tail=0, tokens=1)  # too long to be stored
        driver.do_step()
        driver.do_open()
        driver.do_steps(STEPS)
        return loads_wrong_kv(driver, "ab")


# -- vllm-56621 ------------------------------------------------------------


def _drop_stores_of_empty_steps(setup):
    """The model runner of that time skipped `wait_for_save` in such a step. The rank learnt of the store, and copied nothing."""
    manager = importlib.import_module(SIMPLE_MANAGER).SimpleCPUOffloadScheduler
    old = "store_gpu_blocks=store_gpu"
    rewrite(setup, manager, "build_connector_meta", old, f"{old} if scheduler_output.num_scheduled_tokens else []")


def _dropped_store_counts_as_done(target):
    with driven(target) as driver:
        driver.do_add("a", "ab", tail=1, tokens=1)
        driver.do_steps(2)
        driver.do_add("reports a later store", "x", tail=1, tokens=4)
        driver.do_steps(STEPS)
        return loads_wrong_kv(driver, "ab")


# -- vllm-57816 ------------------------------------------------------------


def _keep_block_table_over_preemption(setup):
    module = importlib.import_module(SIMPLE_MANAGER)
    manager, requests_of = module.SimpleCPUOffloadScheduler, module.yield_req_data
    rewrite(setup, manager, "_prepare_eager_store_specs", "in preempted_req_ids:", "in ():")
    # Model runner V2 tells of a resumed request as of a new one, and the flag of that time was false for those.
    setup.patch(module, "yield_req_data", lambda output: ((*one[:2], False) for one in requests_of(output)))


def _resumed_request_stores_nothing(target):
    with driven(target) as driver:
        engine = driver.engine
        driver.do_add("a", "a", tail=1, tokens=20)
        driver.do_steps(2)
        driver.do_preempt()
        driver.do_until_preempted()
        driver.do_forget()
        driver.do_steps(15)
        request = engine.requests["a"]
        assert not request.is_finished()  # the end of a request stores what is missing
        cpu_cache = engine.connector.scheduler_manager.cpu_block_pool
        return not all(cpu_cache.get_cached_block(name, [0]) for name in request.block_hashes[:4])


CASES = [
    Case(
        id="vllm-57816",
        connector="SimpleCPUOffloadConnector",
        bug="The block table of a resumed request was appended to its old one, so the request's new blocks were not stored.",
        vllm="0.36.0",
        target=_simple_cpu,
        take_back=_keep_block_table_over_preemption,
        confirm=_resumed_request_stores_nothing,
    ),
    Case(
        id="vllm-49285",
        connector="OffloadingConnector",
        bug="A request that was aborted within its prompt stored a block that was only partly computed.",
        vllm="0.32.0",
        target=offloading,
        take_back=_store_all_tokens_after_abort,
        confirm=_half_computed_block_is_stored,
    ),
    Case(
        id="vllm-48102",
        connector="OffloadingConnector",
        bug="A reset dropped the running stores, but a request that it preempted still named them, which ended the engine.",
        vllm="0.32.0",
        target=offloading,
        take_back=_keep_jobs_over_reset,
        confirm=_step_after_reset_ends_the_engine,
    ),
    Case(
        id="vllm-56621",
        connector="SimpleCPUOffloadConnector",
        bug="A store in a step without a forward pass was never copied, and the next store's report counted it as done.",
        vllm="0.32.0",
        target=_simple_cpu,
        take_back=_drop_stores_of_empty_steps,
        confirm=_dropped_store_counts_as_done,
    ),
    Case(
        id="vllm-42959",
        connector="OffloadingConnector",
        bug="A store that had waited for room in the CPU cache read a block that had left the sliding window and was reused.",
        vllm="0.32.0",
        target=_small_cpu_cache,
        take_back=_keep_reused_window_blocks,
        confirm=_reused_window_block_is_stored,
    ),
    Case(
        id="vllm-49146",
        connector="OffloadingConnector",
        bug="The abort of a request that had no blocks yet ended the engine with an AssertionError.",
        vllm="0.32.0",
        target=offloading,
        take_back=_store_blocks_that_were_never_allocated,
        confirm=_abort_in_the_queue_ends_the_engine,
    ),
]
