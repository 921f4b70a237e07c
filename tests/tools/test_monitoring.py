"""Dashboard, alerts and pages name only metrics that exist, and each alert is explained.

What exists is what vLLM's own logger registers, with kvledger as its connector. Whether the expressions are right,
Prometheus' own promtool says. tests/real/e2e/test_alerts.py fires each alert with a real fault; this file has the cases that need
hours of history.
"""

import json
import re
import subprocess
from itertools import takewhile
from pathlib import Path
from typing import Any

import pytest
import yaml
from prometheus_client import REGISTRY
from vllm.v1.metrics.loggers import PrometheusStatLogger

from kvledger.expiry.clock import WRONG_CLOCK
from kvledger.expiry.sweep import FAILED
from kvledger.keys import ENCRYPTED, KeySpace
from kvledger.observe.metrics import METRICS, PREFIX, STORE_READ_AT, Type
from kvledger.observe.state import State
from kvledger.plugin import NAME, register
from kvledger.protocol.selection import Decline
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
PANELS: list[dict[str, Any]] = json.loads(DASHBOARD.read_text())["panels"]
QUERIES = [target["expr"] for panel in PANELS for target in panel.get("targets", [])]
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


def test_a_failed_sweep_or_a_wrong_clock_raises_an_alert_for_an_hour(tmp_path):
    tests = []
    for fault in (FAILED, WRONG_CLOCK):
        series = f'faults_total{{rank="scheduler",fault="{fault}"}}'
        tests.append(situation(fault, {series: "_x170 1x10"}, {"KvledgerAgeLimitAtRisk": 1}))
        tests.append(situation(f"{fault} long ago", {series: "_x100 1x80"}, {}))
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


# -- the dashboard -----------------------------------------------------------------

Series = dict[str, str]
"""Twenty minutes of values, one a minute, by series."""


def as_grafana_asks(query: str, window: str = "5m") -> str:
    """With all models and instances selected."""
    return re.sub(r"\$(model|instance)\b", ".*", re.sub(r"\$__(rate_interval|range)\b", window, query))


def queries_of(title: str) -> list[str]:
    [panel] = [panel for panel in PANELS if panel["title"] == title]
    return [target["expr"] for target in panel["targets"]]


def queries_under(row: str) -> list[str]:
    following = PANELS[[panel["title"] for panel in PANELS].index(row) + 1 :]
    return [one["expr"] for panel in takewhile(lambda one: one["type"] != "row", following) for one in panel["targets"]]


def check(folder: Path, series: Series, answers: dict[str, dict[str, float]]) -> None:
    """After twenty minutes, each query must return these values by their labels."""
    asked = [
        {
            "expr": as_grafana_asks(query),
            "eval_time": "20m",
            "exp_samples": [{"labels": labels, "value": value} for labels, value in answer.items()],
        }
        for query, answer in answers.items()
    ]
    given = [{"series": name, "values": values} for name, values in series.items()]
    file = folder / "tests.yml"
    file.write_text(yaml.safe_dump({"tests": [{"interval": "1m", "input_series": given, "promql_expr_test": asked}]}))
    assert "SUCCESS" in promtool("test", "rules", file)


def fleet(*engines: Series) -> Series:
    """Each engine is a target of its own. A name without a colon is one of kvledger's."""
    found = {}
    for number, series in enumerate(engines):
        target = f'job="vllm",instance="{number}"'
        found[f"up{{{target}}}"] = "1x20" if "stale" not in str(series) else "1x10 0x10"
        for one, values in series.items():
            name, _, labels = one.removesuffix("}").partition("{")
            found[f'{name if ":" in name else PREFIX + name}{{{target},engine="0",{labels}}}'] = values
    return found


def in_state(state: str, *causes: str) -> Series:
    return {'state{state="ok"}': "0x20"} | {f'state{{state="{state}",cause="{one}"}}': "1x20" for one in causes}


def prompts(**tokens_a_minute: int) -> Series:
    return {
        f'vllm:prompt_tokens_by_source_total{{source="{name}"}}': f"0+{n}x20" for name, n in tokens_a_minute.items()
    }


OK = {'state{state="ok"}': "1x20"}
NOT_SCRAPED = {'state{state="ok"}': "1x10 stale"}
LIMITED = in_state("limited", "muted", "isolated")
BROKEN = in_state("broken", "thread_down", "store_unavailable") | LIMITED
FULL_STORE = {
    'info{sharing_group="a",secret="a"}': "1x20",
    'faults_total{fault="put NO_AVAILABLE_HANDLE"}': "0+9900x20",
    'faults_total{fault="put TENANT_QUOTA_EXCEEDED"}': "0+60x20",
    'faults_total{fault="step taken back"}': "0+1x20",
    'faults_total{fault="put RPC_FAIL"}': "_x3 7x17",
    **{f'declined_total{{reason="{one.value}"}}': "0+0x20" if one is Decline.MUTE else "0+60x20" for one in Decline},
}
"""What a busy engine counts while all is well. Its one real fault is long past."""


def test_each_query_of_the_dashboard_can_be_read(tmp_path):
    rules = [{"record": f"panel:{number}", "expr": as_grafana_asks(query)} for number, query in enumerate(QUERIES)]
    file = tmp_path / "rules.yml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    assert f"{len(QUERIES)} rules found" in promtool("check", "rules", file)


def test_the_top_row_has_tiles_that_show_no_earlier_value_when_the_data_ends():
    top = [panel for panel in PANELS if panel["gridPos"]["y"] == 0]
    assert [one["title"] for one in top] == ["State", "Overall hit rate", "Time to first token", "Age at eviction"]
    assert all(one["type"] == "stat" and all(target["instant"] for target in one["targets"]) for one in top)
    assert top[0]["fieldConfig"]["defaults"]["noValue"] == "not scraped"
    assert {one["matcher"]["options"] for one in top[0]["fieldConfig"]["overrides"]} == {*State, "not scraped"}


@pytest.mark.parametrize(
    ("series", "shown"),
    [
        pytest.param({}, {}, id="no data"),
        pytest.param(fleet(OK, OK), {"ok": 2}, id="ok"),
        pytest.param(fleet(OK) | {'up{job="vllm",instance="other"}': "0x20"}, {"ok": 1}, id="another target is down"),
        pytest.param(
            fleet(OK, NOT_SCRAPED) | {'up{job="vllm",instance="1"}': "1x10 stale"}, {"ok": 1}, id="scaled down"
        ),
        pytest.param(fleet(OK, LIMITED, LIMITED), {"limited": 2}, id="limited"),
        pytest.param(fleet(OK, LIMITED, NOT_SCRAPED), {"not scraped": 1}, id="not scraped"),
        pytest.param(fleet(OK, LIMITED, NOT_SCRAPED, BROKEN), {"broken": 1}, id="broken"),
        pytest.param(fleet(BROKEN, BROKEN, in_state("off", "option")), {"off": 1}, id="off"),
    ],
)
def test_the_state_tile_names_the_worst_state_and_how_many_engines_have_it(tmp_path, series, shown):
    [query] = queries_of("State")
    check(tmp_path, series, {query: {f'{{state="{state}"}}': engines for state, engines in shown.items()}})


def test_the_overall_hit_rate_weighs_tokens_and_leaves_out_kv_of_other_connectors(tmp_path):
    loads = OK | {'lookup_tokens_total{result="hit"}': "0+60x20"}
    counted = [loads | prompts(local_cache_hit=60, external_kv_transfer=60), OK | prompts(local_compute=360)]
    sent = prompts(external_kv_transfer=600)
    left_out = [loads | sent | {"other_connector_tokens_total": "0+540x20"}, OK | sent, prompts(local_compute=600)]
    [query] = queries_of("Overall hit rate")
    check(tmp_path, fleet(*counted, *left_out), {query: {"{}": 0.25}})


def test_the_time_to_first_token_is_that_of_all_engines_with_kvledger(tmp_path):
    def answers_within(limit: float) -> Series:
        name = "vllm:time_to_first_token_seconds_bucket"
        return {f'{name}{{le="{le}"}}': f"0+{60 * (float(le) >= limit)}x20" for le in ("1", "2", "3", "+Inf")}

    median, p99 = queries_of("Time to first token")
    series = fleet(OK | answers_within(1), OK | answers_within(2), answers_within(3))
    check(tmp_path, series, {median: {"{}": 1}, f"round(100 * ({p99}))": {"{}": 198}})


def with_disk(age: object = None, read_at: int = 1200) -> Series:
    series = OK | {"disk_written_bytes_per_day": "9x20", "store_read_timestamp_seconds": f"{read_at}x20"}
    return series | ({"disk_evicted_age_seconds": f"{age} " * 21} if age else {})


@pytest.mark.parametrize(
    ("engines", "shown"),
    [
        ([OK], "unknown without a working disk tier"),
        ([with_disk("NaN") | {"disk_written_bytes_per_day": "NaN " * 21}], "unknown without a working disk tier"),
        ([OK, with_disk()], "no file evicted yet"),
        ([OK, with_disk(900), with_disk(600), with_disk(5, read_at=0)], "600"),
        ([with_disk(5, read_at=0)], "5"),
    ],
    ids=["default engine", "failing disk", "disk with room", "several disks", "only idle engines"],
)
def test_the_age_at_eviction_is_the_shortest_or_says_why_there_is_none(tmp_path, engines, shown):
    [tile] = [panel for panel in PANELS if panel["title"] == "Age at eviction"]
    values = {one["text"]: value for value, one in tile["fieldConfig"]["defaults"]["mappings"][0]["options"].items()}
    check(tmp_path, fleet(*engines), {tile["targets"][0]["expr"]: {"{}": float(values.get(shown, shown))}})


def test_nothing_goes_wrong_while_the_state_is_ok_and_the_store_is_full(tmp_path):
    apart = {'info{sharing_group="b",secret="b"}': "1x20"}
    check(tmp_path, fleet(OK | FULL_STORE, OK | apart), {query: {} for query in queries_under("What goes wrong")})


@pytest.mark.parametrize(
    ("trouble", "drawn"),
    [
        ({'faults_total{fault="any new kind"}': "_x18 1x2"}, {'{fault="any new kind"}': 1}),
        ({'faults_total{fault="put RPC_FAIL"}': "0+60x20"}, {'{fault="put RPC_FAIL"}': 300}),
        ({'declined_total{reason="larger_than_store"}': "_x18 8x2"}, {'{reason="larger_than_store"}': 8}),
        (
            {'info{sharing_group="a",secret=""}': "1x20"},
            {f'{{sharing_group="a",secret="{s}"}}': 1 for s in ("a", "none")},
        ),
        (NOT_SCRAPED, {"{}": 1, '{instance="1",engine="0",state="not scraped"}': 2}),
        (
            FULL_STORE | in_state("limited", "saves_refused"),
            {
                '{state="limited",cause="saves_refused"}': 1,
                '{instance="1",engine="0",state="limited",cause="saves_refused"}': 1,
                '{fault="put NO_AVAILABLE_HANDLE"}': 49500,
                '{fault="put TENANT_QUOTA_EXCEEDED"}': 300,
                '{reason="attempts"}': 300,
            },
        ),
    ],
    ids=["a single fault", "lasting faults", "large prompt", "other secret", "not scraped", "saves refused"],
)
def test_what_goes_wrong_shows_real_trouble(tmp_path, trouble, drawn):
    everything = " or ".join(f"({query})" for query in queries_under("What goes wrong"))
    check(tmp_path, fleet(OK | FULL_STORE, OK | trouble), {everything: drawn})


def test_no_query_has_a_line_for_each_of_64_engines(tmp_path):
    """Each engine has its own model, store and secret, and is broken."""

    def engine_with_every_metric(number: int) -> Series:
        series = {}
        for metric in METRICS.values():
            own = {"store": number, "secret": number, "sharing_group": number, "state": "broken", "result": "hit"}
            labels = "".join(f',{label}="{own.get(label, "a")}"' for label in metric.labels)
            values = "1200x20" if metric is STORE_READ_AT else "1x20" if metric.type is Type.GAUGE else "0+60x20"
            series[f'{metric.name}{{model_name="{number}"{labels}}}'] = values
        return series

    series = fleet(*map(engine_with_every_metric, range(64)))
    check(tmp_path, series, {f"count({query}) > 10": {} for query in QUERIES})


def test_the_size_of_the_store_is_judged_by_idle_time_and_disk_wear(tmp_path):
    idle, wear = queries_of("Idle time until eviction") + queries_of("Disk wear")
    assert {idle, wear} <= set(queries_under("Is the store large enough?"))
    check(
        tmp_path, fleet(with_disk(600), with_disk(900), with_disk(5, read_at=0)), {idle: {"{}": 600}, wear: {"{}": 9}}
    )


def test_the_dashboard_counts_each_store_once_by_its_newest_reading(tmp_path):
    readings = [("a", 1190, 25), ("a", 1190, 25), ("a", 1160, 90), ("b", 1199, 50), ("idle", 100, 70)]
    engines = [
        {
            f'store_read_timestamp_seconds{{store="{store}"}}': f"{read_at}x20",
            f'store_used_bytes{{store="{store}"}}': f"{used}x20",
            f'store_capacity_bytes{{store="{store}"}}': "100x20",
            f'store_evicted_bytes_per_second{{store="{store}"}}': f"{used}x20",
        }
        for store, read_at, used in readings
    ]
    fullest, evictions = queries_of("How full the store is") + queries_of("Evictions")
    check(tmp_path, fleet(*engines), {fullest: {"{}": 0.5}, evictions: {"{}": 75}})
