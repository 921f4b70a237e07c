"""kvledger's own metrics port, compared with what vLLM's Python front end makes of the same engine."""

import contextlib
import logging
import re
import socket
import urllib.request
from pathlib import Path

import pytest
from prometheus_client import REGISTRY

from harness.serving import Served, free_port
from kvledger.observe import metrics
from kvledger.observe.export.exporter import Exporter
from kvledger.observe.stats import LedgerStats
from kvledger.plugin import NAME
from kvledger.runtime.faults import Faults
from kvledger.settings.loading import load_settings
from kvledger_conformance.engine.compat import Shape, make_config
from tests.integration.test_metrics import FrontEnd
from tests.support.limits import HANG_S
from tests.support.live import PROMPT
from tests.support.processes import wait_until

MUTED = LedgerStats({metrics.MUTED.series(): 1})


@pytest.fixture(autouse=True)
def rust(monkeypatch, caplog):
    monkeypatch.setenv("VLLM_USE_RUST_FRONTEND", "1")
    monkeypatch.setenv("VLLM_LOG_STATS_INTERVAL", "1")
    caplog.set_level(logging.INFO, "kvledger")


@pytest.fixture
def address():
    return f"127.0.0.1:{free_port()}"


@contextlib.contextmanager
def exporting(address, engine=0):
    config = make_config(Shape(), NAME, "kvledger.connector", {})
    config.parallel_config.data_parallel_index = engine
    with contextlib.closing(Exporter(config, load_settings({"metrics_address": address}, {}))) as exporter:
        exporter.start(Faults("test"))
        yield exporter


def scrape(address):
    try:
        return Served(f"http://{address}", Path()).scrape()
    except OSError:
        return {}


def muted_engines(address):
    samples = scrape(address).get(metrics.MUTED.full_name, {})
    return sorted(dict(labels)["engine"] for labels, value in samples.items() if value)


def comparable(samples):
    """`FrontEnd` invents the model's name and the engine's number."""
    return {
        (name, frozenset(pair for pair in labels if pair[0] not in ("model_name", "engine"))): value
        for name, labels, value in samples
        if name.startswith(metrics.PREFIX) and not name.endswith("_created")
    }


def test_the_port_has_every_sample_of_the_python_front_end(engines, address, caplog):
    engine = engines(ranks=2, metrics_address=address)
    FrontEnd(engine)
    engine.serve("saves", PROMPT)
    assert engine.scheduler.reset_prefix_cache()
    assert engine.serve("loads", PROMPT) == 16
    expected = comparable((s.name, s.labels.items(), s.value) for family in REGISTRY.collect() for s in family.samples)
    assert len(expected) > 100

    def served():
        return comparable((name, *sample) for name, samples in scrape(address).items() for sample in samples.items())

    wait_until(lambda: served() == pytest.approx(expected))
    wait_until(lambda: "KV Transfer metrics: hit_tokens=16" in caplog.text)


def test_prometheus_gets_the_usual_names_in_the_format_that_it_prefers(address):
    request = urllib.request.Request(
        f"http://{address}/metrics", headers={"Accept": "application/openmetrics-text;version=1.0.0"}
    )
    with exporting(address) as exporter:
        exporter.add(MUTED)
        wait_until(lambda: muted_engines(address))
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=HANG_S) as answer:
            assert f"\n{metrics.MUTED.full_name}{{" in answer.read().decode()


def test_the_figures_of_a_child_of_multi_connector_arrive(address):
    from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiKVConnectorStats

    with exporting(address) as exporter:
        exporter.add(MultiKVConnectorStats({NAME: MUTED}))
        wait_until(lambda: muted_engines(address) == ["0"])


def test_engines_share_the_port_and_it_outlives_the_first_engine(address):
    with exporting(address) as first:
        first.add(MUTED)
        wait_until(lambda: muted_engines(address) == ["0"])
        with exporting(address, engine=1) as second:
            second.add(MUTED)
            wait_until(lambda: muted_engines(address) == ["0", "1"])
            first.close()
            wait_until(lambda: muted_engines(address) == ["1"])
    assert scrape(address) == {}


def test_the_gauges_of_an_engine_leave_the_port_when_the_engine_ends(address):
    with exporting(address) as first:
        first.add(MUTED)
        wait_until(lambda: muted_engines(address) == ["0"])
        with exporting(address, engine=1) as second:
            second.add(MUTED)
            wait_until(lambda: muted_engines(address) == ["0", "1"])
        wait_until(lambda: muted_engines(address) == ["0"])


def test_the_log_names_another_port_if_the_port_is_taken(caplog):
    with socket.create_server(("127.0.0.1", 0)) as taken, exporting(f"127.0.0.1:{taken.getsockname()[1]}") as exporter:
        exporter.add(MUTED)
        wait_until(lambda: "so they are at" in caplog.text)
        (other,) = re.findall(r"http://(127\.0\.0\.1:\d+)/metrics", caplog.text)
        wait_until(lambda: muted_engines(other) == ["0"])
    assert "set metrics_address" in caplog.text


def test_without_the_port_the_log_line_stays(caplog):
    with exporting("off") as exporter:
        exporter.add(LedgerStats({metrics.LOOKUP_TOKENS.series("hit"): 64}))
        wait_until(lambda: "KV Transfer metrics: hit_tokens=64" in caplog.text)
    assert "metrics_address" not in caplog.text


def test_the_python_front_end_gets_no_port(engines, address, monkeypatch):
    monkeypatch.setenv("VLLM_USE_RUST_FRONTEND", "0")
    engines(metrics_address=address).serve("a", PROMPT)
    assert scrape(address) == {}
