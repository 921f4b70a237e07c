"""The held-out past bugs of LMCache and PegaFlow."""

import importlib
import math

from tests.conformance.past_bugs.case import Case, rewrite
from tests.conformance.past_bugs.fixes.outside_targets import (
    LMCACHE,
    PEGAFLOW,
    answer_is_wrong,
    lmcache,
    lmcache_adapter,
    pegaflow,
    raises,
    rewrite_all,
    serve,
    unchecked,
)


def treat_resume_as_next_step(setup):
    """As LMCache 0.3.9.post2; 0.3.10 has the fix."""
    impl = lmcache_adapter().LMCacheConnectorV1Impl
    changes = {
        "preempted = req_id in cached_reqs.resumed_req_ids": "preempted, load_spec = False, None",
        "min(num_current_tokens, tracker_len)": "tracker_len",
        "if num_current_tokens < len(request_tracker.token_ids):": "if False:",  # a later fix
    }
    rewrite_all(setup, impl, "build_connector_meta", changes)
    rewrite(setup, impl, "get_num_new_matched_tokens", "= request.all_token_ids", "= request.prompt_token_ids")


def resumed_request_answers_wrong(target):
    with unchecked(target) as driver:
        driver.do("add", name="a", blocks="ab", tail=1, tokens=8)
        driver.do("step")
        driver.do("preempt")
        driver.do("until_preempted")
        driver.do("forget")
        driver.do("finish")
        return answer_is_wrong(driver, "a")


def do_not_report_failed_loads(setup):
    """As PegaFlow 0.0.20; 0.0.21 has the fix."""
    worker = importlib.import_module("pegaflow.connector.worker").WorkerConnector

    def give_up(*_):
        raise RuntimeError("Load request failed")

    setup.patch(worker, "_record_load_failure", give_up)
    setup.patch(worker, "get_block_ids_with_load_errors", lambda _: set())
    setup.patch(worker, "LOAD_TIMEOUT_SECONDS", math.inf)


def refused_load_ends_engine(target):
    with unchecked(target) as driver:
        serve(driver, "first", "ab")
        driver.do("forget")
        client = driver.engine.ranks[0].connector._ctx.engine_client

        def refuse_once(*_):
            del client.load
            return False, "refused"

        client.load = refuse_once
        driver.do("add", name="second", blocks="ab", tail=1, tokens=1)
        return raises(driver, "finish", "Load request failed")


CASES = [
    Case(
        id="lmcache-2007",
        connector="LMCache",
        bug="A request that resumes after a preemption gets a hit, but nothing is loaded, so it computes on wrong KV.",
        vllm="0.32.0",
        target=lmcache,
        requirements=LMCACHE,
        take_back=treat_resume_as_next_step,
        confirm=resumed_request_answers_wrong,
        held_out=True,
    ),
    Case(
        id="pegaflow-220",
        connector="PegaFlow",
        bug="A load that the server refuses ends the engine, and one that fails later counts as a success.",
        vllm="0.32.0",
        target=pegaflow,
        requirements=PEGAFLOW,
        take_back=do_not_report_failed_loads,
        confirm=refused_load_ends_engine,
        held_out=True,
    ),
]
