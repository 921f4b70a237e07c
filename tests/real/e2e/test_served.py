"""What operators and routers see of a running server. One engine start for all of it."""

import contextlib
import http.client
import itertools
import json
import math
import random
import re
import time
import urllib.error
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from harness import log_lines
from harness.plan import ONE_THREAD_PER_RANK
from harness.serving import ANSWER_TIMEOUT_S, NAME, Served, ledger, serving
from kvledger.cli.app import app
from kvledger.local_store.attachment import LocalStore, running_local_store
from kvledger.observe import metrics
from kvledger.observe.metrics import METRICS, PREFIX, Type
from tests.support.demos import ROOT
from tests.support.router import Router
from tests.support.scraping import Prometheus, scraping

pytestmark = pytest.mark.usefixtures("forked_engines")

PROMPT = list(range(1000, 1200))
"""Six full blocks and a part of one."""
STAYING_TOKENS, LEAVING_TOKENS = 12, 600
"""Of clients that hear all of their answer, and of those that hang up: more than could be computed meanwhile."""


@pytest.fixture(scope="module")
def router(tmp_path_factory) -> Iterator[Router]:
    """Listens before the server speaks."""
    with contextlib.closing(Router(f"ipc://{tmp_path_factory.mktemp('router')}/events")) as listening:
        yield listening


@pytest.fixture(scope="module")
def store(tmp_path_factory) -> Iterator[LocalStore]:
    with running_local_store(tmp_path_factory.mktemp("store"), 1 << 30) as running:
        yield running


@pytest.fixture(scope="module")
def served(tmp_path_factory, store, router) -> Iterator[Served]:
    folder = tmp_path_factory.mktemp("served")
    events = json.dumps({"enable_kv_cache_events": True, "endpoint": router.endpoint})
    extra = ledger(store.master_address)["kv_connector_extra_config"]  # the command adds connector and role
    extra["master_http"] = f"127.0.0.1:{store.metrics_port}"
    with serving(
        folder, {"kv_connector_extra_config": extra}, "--kv-events-config", events, **ONE_THREAD_PER_RANK
    ) as server:
        yield server


def test_a_scrape_shows_what_was_saved_and_loaded(served: Served):
    first = served.complete(PROMPT)
    served.forget()
    assert served.complete(PROMPT) == first
    scraped = served.scrape()

    def value(name: str, **labels: str) -> float:
        return scraped[PREFIX + name].get(frozenset({"engine": "0", "model_name": NAME, **labels}.items()), -1.0)

    assert value("lookup_tokens_total", result="hit") == value("lookup_tokens_total", result="miss") == 192
    assert value("objects_total", rank="0", operation="put", code="OK") == 6
    assert value("bytes_total", rank="0", operation="get") == value("bytes_total", rank="0", operation="put") > 0
    assert value("hit_tokens_total", source="store_memory") == 192
    by_tier = scraped["vllm:prompt_tokens_cached_by_source_total"]
    assert {dict(labels)["source"]: tokens for labels, tokens in by_tier.items() if tokens} == {"host": 192}
    assert value("pinned_blocks") == value("open_jobs", kind="store") == 0
    counted = {m.full_name + ("_count" if m.type is Type.HISTOGRAM else "") for m in METRICS.values()}
    unused = (metrics.UPGRADE_BLOCKS, metrics.FORMAT_1_BLOCKS, metrics.OLD_SECRET_BLOCKS, metrics.SHARED_BYTES)
    counted -= {one.full_name for one in (*unused, metrics.SUPERSEDED)}  # the model has no states
    counted -= {metrics.DISK_EVICTED_AGE.full_name, metrics.DISK_WRITES.full_name}  # the engine has no folder
    counted -= {metrics.WRITE_BACK.full_name, metrics.LEASE_CALLS.full_name}  # write-through, no kept prefix
    counted -= {metrics.OTHER_CONNECTOR_TOKENS.full_name}  # there is no other connector
    later = {metrics.COMPUTE_SAVED.full_name, metrics.STORE_EVICTS.full_name}  # these need several measurements
    assert counted - later - scraped.keys() == {metrics.FAULTS.full_name}, (
        "nothing went wrong, and all the rest is there"
    )


def test_a_request_may_say_that_it_is_not_to_be_stored(served: Served):
    def stored() -> float:
        samples = served.scrape()[PREFIX + "objects_total"].items()
        return sum(value for labels, value in samples if {("operation", "put"), ("code", "OK")} <= labels)

    before = stored()
    served.complete(list(range(2000, 2200)), kv_transfer_params={"kvledger": {"store": False}})
    served.complete(list(range(2500, 2700)))
    served.forget()
    served.complete(list(range(2500, 2700)))  # what is counted is told by now
    assert stored() - before == 6


def test_a_router_hears_what_the_store_holds(served: Served, router: Router) -> None:
    prompt = list(range(3000, 3100))
    served.complete(prompt)
    router.hear_of(prompt, 32)


class Listener:
    """A client that gets its answer piece by piece, and may hang up at any time."""

    def __init__(self, served: Served, prompt: list[int], max_tokens: int) -> None:
        self._connection = http.client.HTTPConnection(served.url.removeprefix("http://"), timeout=ANSWER_TIMEOUT_S)
        asked = {"model": NAME, "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "ignore_eos": True}
        headers = {"Content-Type": "application/json"}
        self._connection.request("POST", "/v1/completions", json.dumps({**asked, "stream": True}), headers)

    def hear(self, pieces: int | None = None) -> str:
        """The text so far, after so many pieces; without a number: all of it."""
        events = (line.removeprefix(b"data: ") for line in self._connection.getresponse() if line.startswith(b"data: "))
        texts = (json.loads(event)["choices"][0]["text"] for event in events if not event.startswith(b"[DONE]"))
        return "".join(itertools.islice(texts, pieces))

    def hang_up(self) -> None:
        """Close the connection."""
        self._connection.close()


def generated(served: Served) -> float:
    """Tokens that vLLM has made."""
    return sum(served.scrape()["vllm:generation_tokens_total"].values())


def test_clients_that_hang_up_leave_nothing_behind_and_disturb_nobody(served: Served) -> None:
    """Before their first token or in the middle of their stream, while prompts are saved and others are loaded."""
    known = [list(range(start, start + 300)) for start in (4000, 5000, 6000)]
    right = [served.complete(prompt, STAYING_TOKENS, ignore_eos=True) for prompt in known]
    served.forget()
    before = generated(served)
    new = [[0, *prompt] for prompt in known]
    leaving = [(Listener(served, prompt, LEAVING_TOKENS), pieces) for pieces in (0, 1, 9) for prompt in (*known, *new)]
    staying = [Listener(served, prompt, STAYING_TOKENS) for prompt in known]
    for client, pieces in leaving:
        if pieces:
            client.hear(pieces)
        client.hang_up()
    assert [client.hear() for client in staying] == right
    served.await_idle()
    assert generated(served) - before < len(leaving) * LEAVING_TOKENS / 4, "vLLM went on for those who had gone"
    served.forget()  # which succeeds only if no block is held
    assert [served.complete(prompt, STAYING_TOKENS, ignore_eos=True) for prompt in known] == right
    assert log_lines.unexpected([served.log]) == []


def test_the_watch_command_shows_the_gauges(served: Served) -> None:
    served.complete("hello")
    shown = CliRunner().invoke(app, ["watch", served.url, "--every-s", "0.5", "--times", "2"])
    assert shown.exit_code == 0, shown.output
    assert "engine 0" in shown.output
    by_source = "vllm:prompt_tokens_by_source_total"
    hit_rate = 1 - served.total(by_source, source="local_compute") / served.total(by_source)
    assert re.search(rf"overall hit rate\W+{hit_rate:.1%} of", shown.output)
    # The steps in flight have more tokens than this cache of 128 blocks, so saves may pin all but vLLM's null block.
    assert re.search(r"pinned by saves\W+\d+ of at most 127\b", shown.output)
    assert re.search(r"memory used\W+[\d.]+% of 1.00 GiB", shown.output)


def shown(prometheus: Prometheus) -> dict[str, list[bool]]:
    """By panel of the dashboard, which of its queries have a number now."""
    found = {}
    for panel in json.loads((ROOT / "deploy/grafana-dashboard.json").read_text())["panels"]:
        asked = [target["expr"] for target in panel.get("targets", [])]
        for name, value in {"$__rate_interval": "1m", "$__range": "1h", "$model": ".*", "$instance": ".*"}.items():
            asked = [expression.replace(name, value) for expression in asked]
        found[panel["title"]] = [not all(map(math.isnan, prometheus.values(expression))) for expression in asked]
    return found


def test_prometheus_has_numbers_for_every_panel_and_no_alert_fires(served: Served, tmp_path: Path) -> None:
    with scraping(served, ROOT / "deploy/prometheus-alerts.yml", tmp_path) as prometheus:
        deadline = time.monotonic() + ANSWER_TIMEOUT_S
        empty = {"all"}
        of_trouble = {"Engines to look at", "Engines that are not ok", "Faults", "Blocks given up", "Engines by secret"}
        while empty != of_trouble | {"Idle time until eviction", "Disk wear"}:  # the engine has no disk tier
            assert time.monotonic() < deadline, empty
            prompt = random.choices(range(1000, 2000), k=160)
            for _ in range(2):
                served.complete(prompt)
                served.forget()
            try:
                empty = {title for title, numbers in shown(prometheus).items() if not all(numbers)}
            except urllib.error.URLError:  # not up yet
                continue
        rules = [rule for group in prometheus.ask("rules")["groups"] for rule in group["rules"]]
        rules = [rule for rule in rules if rule["type"] == "alerting"]
        assert len(rules) == (ROOT / "deploy/prometheus-alerts.yml").read_text().count("- alert:")
        assert {(rule["health"], rule["state"]) for rule in rules} == {("ok", "inactive")}


@pytest.mark.deep
def test_without_a_store_the_engine_answers_and_alerts_fire(served: Served, store: LocalStore, tmp_path: Path) -> None:
    """The last one here: the store does not come back. The rules lose their patience, not their conditions."""
    rules = yaml.safe_load((ROOT / "deploy/prometheus-alerts.yml").read_text())
    for group in rules["groups"]:
        for rule in group["rules"]:
            rule.pop("for", None)
    impatient = tmp_path / "rules.yml"
    impatient.write_text(yaml.safe_dump(rules))
    right = served.complete(PROMPT)
    wanted = {"KvledgerStoreLeftAlone", "KvledgerLookupsUnanswered"}
    with scraping(served, impatient, tmp_path) as prometheus:
        store.stop()
        deadline = time.monotonic() + ANSWER_TIMEOUT_S
        firing: set[str] = set()
        panels: dict[str, list[bool]] = {"Faults": [], "Engines that are not ok": []}
        while not (wanted <= firing and any(panels["Faults"]) and any(panels["Engines that are not ok"])):
            assert time.monotonic() < deadline, (firing, panels)
            served.forget()
            assert served.complete(PROMPT) == right
            with contextlib.suppress(urllib.error.URLError):  # not up yet
                firing = {alert["labels"]["alertname"] for alert in prometheus.ask("alerts")["alerts"]}
                panels = shown(prometheus)
