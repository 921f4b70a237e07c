"""Dashboard, alerts and pages name only metrics that exist, and each alert is explained.

What exists is what vLLM's own logger registers, with kvledger as its connector. Whether the expressions are right,
Prometheus' own promtool says. tests/real/e2e/test_alerts.py fires each alert with a real fault; this file has the cases that need
hours of history.
"""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml
from prometheus_client import REGISTRY
from vllm.v1.metrics.loggers import PrometheusStatLogger

from kvledger.keys import ENCRYPTED, KeySpace
from kvledger.observe.metrics import METRICS, PREFIX
from kvledger.plugin import NAME, register
from kvledger.secret import Secret
from kvledger_conformance.engine.compat import Shape, make_config
from tests.support.programs import program
from tests.tools.test_references import anchors

pytestmark = pytest.mark.covers("deploy/")

ROOT = Path(__file__).resolve().parents[2]
RULES = ROOT / "deploy/prometheus-alerts.yml"
DASHBOARD = ROOT / "deploy/grafana-dashboard.json"
PAGE = ROOT / "docs/guides/monitoring.md"
SOURCES = [RULES, DASHBOARD, PAGE, ROOT / "docs/reference/metrics.md"]

ALERTS: list[dict[str, Any]] = [
    rule for g in yaml.safe_load(RULES.read_text())["groups"] for rule in g["rules"] if "alert" in rule
]
QUERIES = [t["expr"] for panel in json.loads(DASHBOARD.read_text())["panels"] for t in panel.get("targets", [])]
FROM_SCRAPING = {"job", "instance", "le", "model_name", "engine"}


@pytest.fixture(scope="module")
def existing() -> set[str]:
    """Names of all samples that a server with kvledger can have."""
    register()
    PrometheusStatLogger(make_config(Shape(), NAME, None, {}))
    found = set()
    for family in REGISTRY.collect():
        ends = {"counter": ["_total"], "histogram": ["", "_bucket", "_sum", "_count"]}.get(family.type, [""])
        found |= {family.name + end for end in ends}
    return found


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: path.name)
def test_each_metric_that_is_named_exists(path, existing):
    named = set(re.findall(r"vllm:\w+", path.read_text()))
    assert named
    assert named - existing == set()


def test_each_label_that_is_asked_for_is_one_of_its_metric():
    asked = [
        (metric, label)
        for text in [*QUERIES, *(rule["expr"] for rule in ALERTS)]
        for metric, choice in re.findall(rf"{PREFIX}(\w+)\{{([^}}]*)\}}", text)
        for label in re.findall(r"(\w+)\s*[=!]~?\s*\"", choice)
    ]
    known = {(m.name + end, label) for m in METRICS.values() for label in m.labels for end in ("", "_bucket")}
    assert len(asked) > 30
    assert [one for one in asked if one[1] not in FROM_SCRAPING and one not in known] == []


def test_each_alert_is_explained_where_it_says():
    headings = anchors(PAGE.read_text().partition("## When an alert fires\n")[2])
    assert {rule["annotations"]["runbook"] for rule in ALERTS} == {
        f"docs/guides/monitoring.md#{anchor}" for anchor in headings
    }
    assert all(rule["annotations"]["runbook"].endswith(f"#{rule['alert'].lower()}") for rule in ALERTS)


# -- with promtool -----------------------------------------------------------------

WELL = {
    'lane_up{rank="0",lane="put"}': "1x180",
    'breaker_open{rank="0",breaker="store"}': "0x180",
    'store_joined{rank="0"}': "1x180",
    'store_joined{rank="scheduler"}': "0x170 1x10",
    'store_joined{engine="1",rank="0"}': "_x175 0x5",
    "muted": "0x180",
    'oldest_job_age_seconds{kind="store"}': "2x180",
    "pinned_blocks": "40x180",
    "pinned_blocks_limit": "100x180",
    'info{model_name="m",namespace="a",key_prefix="a"}': "1x180",
    'info{model_name="m",namespace="a",key_prefix="a.earlier"}': "0x180",
    "alone": "0x170 1x5 0x5",
    'store_capacity_bytes{store="s",tier="memory"}': "100x100 50x5 95x75",
    'store_read_timestamp_seconds{store="s"}': "0+60x180",
    'store_capacity_bytes{store="read long ago",tier="memory"}': "100x100 50x80",
    'store_read_timestamp_seconds{store="read long ago"}': "0+60x101 6060x80",
    'lookup_tokens_total{result="hit"}': "0+100x180",
    'lookup_tokens_total{result="no_answer"}': "0+1x180",
    'jobs_total{kind="load",result="done"}': "0+100x180",
    'jobs_total{kind="load",result="failed"}': "0+1x180",
    'objects_total{operation="put",code="OK"}': "0+100x180",
    'objects_total{operation="put",code="NO_AVAILABLE_HANDLE"}': "0+10x180",
}
"""Three hours of an engine with a full store and a few losses, one sample a minute: nothing to wake anybody for."""

OTHER_KEYS = [
    'namespace="a",key_prefix="a.private"',
    'namespace="a",key_prefix="a",hash_seed="other"',
    'namespace="b",key_prefix="b"',
]


def promtool(*arguments: str | Path) -> str:
    """Its output; the test fails with it."""
    command = [program("promtool"), *arguments]
    run = subprocess.run(command, check=False, capture_output=True, text=True, timeout=300)
    assert run.returncode == 0, run.stdout + run.stderr
    return run.stdout


def situation(name: str, series: dict[str, str], firing: dict[str, int]) -> dict[str, Any]:
    """A test as promtool takes it: which alerts fire after three hours, and how many of each."""
    query = 'count by (alertname) (ALERTS{alertstate="firing"})'
    wanted = [{"labels": f'{{alertname="{alert}"}}', "value": count} for alert, count in firing.items()]
    return {
        "name": name,
        "interval": "1m",
        "input_series": [{"series": PREFIX + one, "values": values} for one, values in series.items()],
        "promql_expr_test": [{"expr": query, "eval_time": "3h", "exp_samples": wanted}],
    }


def test_a_few_losses_fire_no_alert_but_each_kind_of_other_keys_does(tmp_path):
    apart = [{f'info{{model_name="m",{labels}}}': "1x180"} for labels in OTHER_KEYS]
    tests = [situation("well", WELL, {})]
    tests += [situation(str(other), WELL | other, {"KvledgerEnginesDoNotShare": 1}) for other in apart]
    file = tmp_path / "tests.yml"
    file.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": tests}))
    assert "SUCCESS" in promtool("test", "rules", file)


def test_a_change_of_the_secret_raises_an_alert_only_if_its_restarts_take_over_an_hour(tmp_path):
    def info(instance: str, *materials: bytes) -> str:
        keys = KeySpace(namespace="a", format=ENCRYPTED, secrets=tuple(map(Secret, materials)))
        secret, old_secret, *_ = [*(one.fingerprint for one in keys.secrets), ""]
        labels = f'key_prefix="{keys.prefix()}",secret="{secret}",old_secret="{old_secret}"'
        return f'info{{instance="{instance}",model_name="m",namespace="a",{labels}}}'

    old, new = b"o" * 32, b"n" * 32
    began_50_minutes_ago = {info("1", old): "1x180", info("2", new, old): "_x130 1x50"}
    began_70_minutes_ago = {info("1", old): "1x180", info("2", new, old): "_x110 1x70"}
    half_retired = {info("1", new): "1x180", info("2", new, old): "1x180"}
    tests = [
        situation("quick", began_50_minutes_ago, {}),
        situation("slow", began_70_minutes_ago, {"KvledgerEnginesDoNotShare": 1}),
        situation("half retired", half_retired, {}),
    ]
    file = tmp_path / "tests.yml"
    file.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": tests}))
    assert "SUCCESS" in promtool("test", "rules", file)


def engine(name: object, secret: str, group: str = "a", job: str = "vllm") -> str:
    labels = f'job="{job}",instance="{name}",model_name="m",key_prefix="a",secret="{secret}",sharing_group="{group}"'
    return f"info{{{labels}}}"


def rolling_restart(before: str, after: str, restarted: int) -> dict[str, str]:
    """Of 16 engines, one restarts every ten minutes and is away for five of them."""
    series = {engine(number, before): "1x180" for number in range(restarted, 16)}
    for number in range(restarted):
        stop = 10 + 10 * number
        series |= {engine(number, before): f"1x{stop} stale", engine(number, after): f"_x{stop + 5} 1x{175 - stop}"}
    return series


def test_engines_that_disagree_on_the_secret_raise_an_alert_unless_a_rolling_restart_is_in_progress(tmp_path):
    one = {engine(1, "old"): "1x180"}
    differ = {
        "two secrets": one | {engine(2, "new"): "1x180"},
        "plain and encrypted": one | {engine(2, ""): "1x180"},
        "two jobs": one | {engine(2, "new", job="decode"): "1x180"},
        "the second side grows": one | {engine(n, "new"): f"_x{20 * n} 1x{180 - 20 * n}" for n in range(2, 9)},
        "a restart that is stuck": rolling_restart("old", "new", 5),
    }
    agree = {
        "one secret": one | {engine(2, "old"): "1x180"},
        "two stores": one | {engine(2, "new", group="b"): "1x180"},
        "for 50 minutes": one | {engine(2, "new"): "_x130 1x50"},
        "an ended series": one | {engine(2, "new"): "0x180"},
        "engines of 0.9.0": one | {engine(2, "", group=""): "1x180", engine(3, "new", group=""): "1x180"},
        "a rotation of hours": rolling_restart("old", "new", 16),
        "from plain to encrypted": rolling_restart("", "new", 16),
    }
    tests = [situation(name, series, {"KvledgerSecretsDiffer": 1}) for name, series in differ.items()]
    tests += [situation(name, series, {}) for name, series in agree.items()]
    for test in tests[len(differ) :]:  # at no time, not only at the end
        test["promql_expr_test"][0]["expr"] = 'max_over_time(ALERTS{alertstate="firing"}[3h])'
    file = tmp_path / "tests.yml"
    file.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": tests}))
    assert "SUCCESS" in promtool("test", "rules", file)


def test_each_query_of_the_dashboard_can_be_read(tmp_path):
    rules = [
        {"record": f"panel:{number}", "expr": query.replace("$__rate_interval", "5m")}
        for number, query in enumerate(QUERIES)
    ]
    file = tmp_path / "rules.yml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    assert f"{len(QUERIES)} rules found" in promtool("check", "rules", file)


def test_the_dashboard_shows_each_store_once_by_its_newest_reading(tmp_path):
    engines = [("a", 590, 30), ("a", 590, 30), ("a", 560, 90), ("b", 599, 50), ("idle", 100, 70)]
    series = [
        {"series": f'{PREFIX}store_{name}{{instance="{number}",engine="0",store="{store}"}}', "values": f"{value}x10"}
        for number, (store, read_at, used) in enumerate(engines)
        for name, value in {
            "read_timestamp_seconds": read_at,
            "used_bytes": used,
            "capacity_bytes": 100,
            "evicted_bytes_per_second": used / 100,
        }.items()
    ]
    wanted = [{"labels": '{store="a"}', "value": 0.3}, {"labels": '{store="b"}', "value": 0.5}]
    queries = [re.sub(r"\$\w+", ".*", query) for query in QUERIES if re.search("store_(used|evicted)", query)]
    assert len(queries) == 2
    asked = [{"expr": query, "eval_time": "10m", "exp_samples": wanted} for query in queries]
    file = tmp_path / "tests.yml"
    file.write_text(yaml.safe_dump({"tests": [{"interval": "1m", "input_series": series, "promql_expr_test": asked}]}))
    assert "SUCCESS" in promtool("test", "rules", file)
