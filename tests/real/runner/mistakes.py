"""Wrong versions of a rank's connector. The variable `MISTAKE` names one of them."""

import os

from kvledger.worker.fence import Fence

MISTAKE = "TEST_RUNNER_MISTAKE"


def save_fence_before_the_draft(connector):
    connector.finish_forward = connector.wait_for_save


def early_load_fence_one_step_too_old(connector):
    fences = connector.rank_side._load_fences
    bind, history = fences.bind, [Fence(None)] * 2

    def bind_with_older_fence(plan, record):
        bind(plan, record)
        history.append(fences._own)
        fences._previous = history[-3]

    fences.bind = bind_with_older_fence


def failed_load_is_not_told(connector):
    collect = connector.rank_side.collect

    def collect_only_successes():
        results = collect()
        results.bad_blocks.clear()
        results.failed_loads.clear()
        return results

    connector.rank_side.collect = collect_only_successes


def make(connector):
    if name := os.environ.get(MISTAKE):
        globals()[name](connector)
