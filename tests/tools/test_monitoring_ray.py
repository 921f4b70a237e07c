"""The shipped rules make the alerts and the dashboard work for engines whose metrics Ray exports."""

import re

import pytest
import yaml

from tests.support.ray_form import ray_labels, ray_name
from tests.tools.test_monitoring import PREFIX, QUERIES, RULES, promtool

pytestmark = pytest.mark.covers("deploy/")

NODE = {"job": "ray", "instance": "node:8080"}
GROUPS = {group["name"]: group["rules"] for group in yaml.safe_load(RULES.read_text())["groups"]}


def series_of(name, values, labels):
    name, _, own = name.removesuffix("}").partition("{")
    added = ",".join(f'{label}="{value}"' for label, value in labels.items())
    return {"series": f"{name}{{{added},{own}}}", "values": values}


def replica(name, series):
    """The input series of one replica. All replicas are on one node."""
    found = []
    for one, values in series.items():
        metric, brace, labels = one.partition("{")
        found.append(series_of(ray_name(metric) + brace + labels, values, NODE | ray_labels(name)))
    return found


def ours(series):
    return {PREFIX + one: values for one, values in series.items()}


def check(folder, series, at, answers):
    """`answers` has the value for each set of labels that each query must return."""
    asked = [
        {"expr": query, "eval_time": at, "exp_samples": [{"labels": key, "value": n} for key, n in answer.items()]}
        for query, answer in answers.items()
    ]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": asked}
    file = folder / "tests.yml"
    # promtool otherwise evaluates the groups in any order.
    order = {"evaluation_interval": "1m", "group_eval_order": list(GROUPS)}
    file.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "tests": [test], **order}))
    assert "SUCCESS" in promtool("test", "rules", file)


def test_each_metric_of_the_alerts_and_the_dashboard_has_its_rule():
    sources = {rule["record"]: re.match(r"label_join\((\w+)", rule["expr"])[1] for rule in GROUPS["kvledger-ray"]}
    used = re.findall(r"vllm:\w+", " ".join([*QUERIES, *(rule["expr"] for rule in GROUPS["kvledger"])]))
    assert len(set(used)) > 20
    assert {name: sources.get(name) for name in used} == {name: ray_name(name) for name in used}


def test_a_sum_in_an_alert_keeps_the_replicas_of_a_node_apart(tmp_path):
    """Together, these two replicas would stay below the alert's limit."""
    done, failed = (f'jobs_total{{kind="load",result="{result}"}}' for result in ("done", "failed"))
    series = replica("well", ours({"info": "1x30", done: "0+1000x30"}))
    series += replica("ill", ours({"info": "1x30", done: "0+10x30", failed: "0+10x30"}))
    replicas = 'label_replace(ALERTS{alertstate="firing"}, "replica", "$1", "instance", "node:8080/(.*)/.*")'
    wanted = {'{alertname="KvledgerLoadsFail",replica="ill"}': 1}
    check(tmp_path, series, "30m", {f"count by (alertname, replica) ({replicas})": wanted})


def test_an_alert_ends_with_its_replica_although_ray_keeps_the_counters(tmp_path):
    fault = {'faults_total{rank="scheduler",fault="ranks are not copies"}': "1x10"}
    series = replica("ended", ours(fault | {"info": "1x5 stale"})) + replica("running", ours(fault | {"info": "1x10"}))
    check(tmp_path, series, "10m", {"count by (ReplicaId) (ALERTS)": {'{ReplicaId="running"}': 1}})


def test_the_dashboard_counts_each_token_once_with_and_without_ray(tmp_path):
    counters = {
        PREFIX + "info": "1x10",
        PREFIX + 'hit_tokens_total{source="store_memory"}': "0+60x10",
        'vllm:prompt_tokens_by_source_total{source="store_memory"}': "0+60x10",
    }
    # With OpenCensus, Ray exports a counter of vLLM a second time, as a gauge without "_total".
    twice = counters | {'vllm:prompt_tokens_by_source{source="store_memory"}': "0+60x10"}
    series = replica("a", twice) + replica("b", twice)
    series += [series_of(name, values, {"job": "vllm", "instance": "alpha:8000"}) for name, values in counters.items()]
    queries = [query.replace("$__rate_interval", "5m") for query in QUERIES if "sum by (source)" in query]
    assert len(queries) == 2
    check(tmp_path, series, "10m", {re.sub(r"\$\w+", ".*", query): {'{source="store_memory"}': 3} for query in queries})
