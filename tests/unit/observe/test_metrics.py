"""The metrics' names follow Prometheus' conventions and vLLM's, and what the log says of an interval is short and true."""

import re
import time

import pytest

from kvledger.observe import metrics
from kvledger.observe.metrics import METRICS, Type
from kvledger.observe.stats import Summary


@pytest.mark.parametrize("metric", METRICS.values(), ids=lambda metric: metric.name)
def test_a_name_says_what_is_counted_and_in_which_unit(metric):
    assert re.fullmatch(r"vllm:kvledger_[a-z]+(_[a-z]+)*", metric.full_name)
    assert metric.name.endswith("_total") == (metric.type is Type.COUNTER)
    assert not re.search("(^|_)(ms|milliseconds|kb|mb|percent|count|counter|gauge)(_|$)", metric.name)
    assert metric.type is not Type.HISTOGRAM or metric.name.endswith("_seconds")


def test_labels_are_few_and_none_is_a_request_or_a_key():
    allowed = {"kind", "result", "reason", "rank", "state", "operation", "code", "lane", "breaker", "fault", "memory"}
    used = {label for metric in METRICS.values() if metric is not metrics.INFO for label in metric.labels}
    assert used == allowed | {"source", "store", "tier", "content", "cause"}


def test_the_log_adds_up_over_ranks_and_leaves_out_what_did_not_happen():
    told = {
        metrics.LOOKUP_TOKENS.series("hit"): 2048,
        metrics.LOOKUP_TOKENS.series("miss"): 0,
        metrics.BYTES.series("0", "put"): 3 << 20,
        metrics.BYTES.series("1", "put"): 1 << 19,
        metrics.FAULTS.series("0", "put RPC_FAIL"): 2,
        metrics.FAULTS.series("scheduler", "exists RPC_FAIL"): 5,
    }
    assert Summary(told).reduce() == {"hit_tokens": 2048, "saved_MiB": 3.5, "faults": 7}


def test_loaded_bytes_are_those_from_the_store_and_from_the_folder():
    moved = {metrics.BYTES.series("0", operation): 1 << 20 for operation in ("get", "read_file", "write_file")}
    assert Summary(moved).reduce() == {"loaded_MiB": 2}


def test_the_log_is_silent_when_nothing_happened_and_speaks_when_a_job_does_not_end():
    at_rest = {metrics.PINNED.series(): 0, metrics.OLDEST_JOB.series("store"): 0.4}
    assert Summary(at_rest).is_empty()
    assert Summary({**at_rest, metrics.OLDEST_JOB.series("load"): 31.0}).reduce() == {"oldest_job_s": 31}


def test_the_log_describes_the_store_only_beside_other_news_and_from_a_fresh_reading():
    store = {
        metrics.STORE_USED.series("a:1", "memory"): 1,
        metrics.STORE_CAPACITY.series("a:1", "memory"): 8,
        metrics.STORE_EVICTS.series("a:1"): 0,
        metrics.STORE_READ_AT.series("a:1"): time.time(),
    }
    assert Summary(store).is_empty()
    busy = store | {metrics.HIT_TOKENS.series("own_cache"): 4}
    two_engines = Summary(busy).aggregate(Summary(busy))
    assert two_engines.reduce() == {"from_own_cache": 8, "store_full_pct": 12.5, "evicted_MiB_per_s": 0}
    assert Summary(busy | {metrics.STORE_READ_AT.series("a:1"): time.time() - 61}).reduce() == {"from_own_cache": 4}
