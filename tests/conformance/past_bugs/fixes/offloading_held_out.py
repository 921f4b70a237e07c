"""Held-out past bugs of vLLM's offloading connectors."""

import importlib
import traceback

from tests.conformance.past_bugs.case import Case, rewrite
from tests.conformance.past_bugs.fixes.offloading import STEPS, driven, loads_wrong_kv, offloading, scheduler_class


def _tiers():
    from kvledger_conformance.connectors.offloading_tiers import offloading_tiers

    return offloading_tiers


def _tiers_that_store_answers():
    return _tiers().with_options(offload_prompt_only=False)


# -- vllm-29870 ------------------------------------------------------------


def _let_stores_run_over_preemption(setup):
    rewrite(setup, scheduler_class(), "build_connector_meta", ".update(req_status.transfer_jobs)", ".update(())")


def _store_reads_blocks_of_the_next_owner(target):
    with driven(target) as driver:
        driver.do_hold(0, "put")
        driver.do_add("a", "ab", tail=1, tokens=8)
        driver.do_step()
        driver.do_preempt()
        driver.do_until_preempted()
        driver.do_forget()
        driver.do_open()
        driver.do_steps(STEPS)
        return loads_wrong_kv(driver, "ab")


# -- vllm-49671 ------------------------------------------------------------


def _tell_the_manager_of_the_end_at_once(setup):
    scheduler = scheduler_class()
    tell, freeze = "self.manager.on_request_finished(", "req_status.freeze_context()"
    at_once = f"{freeze}\n    with self._manager_locked():\n        {tell}req_status.make_req_context())"
    rewrite(setup, scheduler, "request_finished", freeze, at_once)
    for name in ("_build_connector_meta", "_reset_cache"):
        rewrite(setup, scheduler, name, tell, "id(")


def _last_store_ends_the_engine(target):
    # With two steps in flight, the hash of the last computed block is known only when the request has ended.
    with driven(target, depth=2) as driver:
        driver.do_add("a", "a", tail=1, tokens=8)
        try:
            driver.do_steps(STEPS)
        except KeyError as error:
            return "prepare_store" in {frame.name for frame in traceback.extract_tb(error.__traceback__)}
        return False


# -- vllm-49328 ------------------------------------------------------------


def _keep_the_hit_after_a_failed_load(setup):
    tier = importlib.import_module("vllm.v1.kv_offload.tiering.fs.manager").FileSystemTierManager
    rewrite(setup, tier, "get_finished_jobs", "self._lookup_manager.mark_miss(failed)", "pass")


def _lost_file_is_loaded_for_ever(target):
    with driven(target) as driver:
        driver.do_add("a", "ab", tail=1, tokens=1)
        driver.do_steps(STEPS)
        driver.do_forget()
        driver.do_add("again", "ab", tail=1, tokens=1)
        driver.do_step()  # the lookup finds the files, and the next step begins to read them
        driver.engine.lose()
        driver.do_steps(STEPS)
        return not driver.engine.requests["again"].is_finished()


CASES = [
    Case(
        id="vllm-29870",
        connector="OffloadingConnector",
        bug="The stores of a preempted request went on while other requests wrote its blocks.",
        vllm="0.32.0",
        target=offloading,
        take_back=_let_stores_run_over_preemption,
        confirm=_store_reads_blocks_of_the_next_owner,
        held_out=True,
    ),
    Case(
        id="vllm-49671",
        connector="OffloadingConnector",
        bug="The tiers forgot a finished request before its last store, which ended the engine with a KeyError.",
        vllm="0.36.0",
        target=_tiers_that_store_answers,
        take_back=_tell_the_manager_of_the_end_at_once,
        confirm=_last_store_ends_the_engine,
        held_out=True,
    ),
    Case(
        id="vllm-49328",
        connector="OffloadingConnector",
        bug="After a failed read, the file tier still answered with its cached hit, so the request tried again for ever.",
        vllm="0.36.0",
        target=_tiers,
        take_back=_keep_the_hit_after_a_failed_load,
        confirm=_lost_file_is_loaded_for_ever,
        held_out=True,
    ),
]
