"""What `snapshot()`, the gauge and the start line say of an engine's cache. tests/real/e2e/test_alerts.py goes on to the alerts."""

import json
import logging
import os
import subprocess
import sys
from unittest import mock

import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.multiprocess import MultiProcessCollector

from harness.faults import Fault
from kvledger.errors import SetupError, UnsupportedError
from kvledger.mooncake.codes import Code
from kvledger.settings.loading import load_settings
from kvledger_conformance.suite.targets import Target, running
from tests.support.fleets import random_prompt
from tests.support.limits import HANG_S
from tests.support.live import SHAPE
from tests.support.processes import environment
from tests.support.volumes import read_only_view

OBSTACLE = UnsupportedError("weights_version", None, "nothing identifies the weights")


def state_of(engine):
    snapshot = engine.connector.snapshot()
    return snapshot["state"], snapshot["causes"]


def shape_of(value):
    return {name: shape_of(inner) for name, inner in value.items()} if isinstance(value, dict) else type(value)


def with_obstacle():
    return mock.patch("kvledger.sides.engine_facts", side_effect=OBSTACLE)


def test_a_healthy_start_ends_with_the_size_of_the_store(engines, caplog):
    caplog.set_level(logging.INFO, "kvledger")
    assert state_of(engines()) == ("ok", [])
    lines = [record.getMessage() for record in caplog.records if record.name.startswith("kvledger")]
    assert lines[-1].startswith("kvledger: the store is ready, and ")


def test_an_engine_without_the_store_has_the_usual_keys_in_its_snapshot(engines):
    usual = engines().connector.snapshot()
    target = Target("kvledger", "kvledger.connector", "MooncakeLedgerConnector", lambda _: {})
    with with_obstacle(), running(target, SHAPE, "") as engine:
        snapshot = engine.connector.snapshot()
    assert shape_of(snapshot) == shape_of(usual) | {"without_store": str}
    assert (snapshot["state"], snapshot["causes"], snapshot["open_jobs"]) == ("off", ["weights_version"], 0)
    assert json.loads(json.dumps(snapshot)) == snapshot


def test_require_store_refuses_the_start_and_names_the_cause(engines):
    with with_obstacle(), pytest.raises(SetupError, match=r"nothing identifies the weights.*require_store is set"):
        engines(require_store=True)
    assert state_of(engines(require_store=True)) == ("ok", [])


def test_require_store_overrides_the_charts_default_of_a_late_join():
    variables = {"DEFAULT_KVLEDGER_START_WITHOUT_STORE": "true", "MOONCAKE_MASTER": "127.0.0.1:1"}
    assert load_settings({}, variables).may_join_late
    assert not load_settings({"require_store": True}, variables).may_join_late


@pytest.mark.parametrize(
    ("code", "cause"), [(Code.NO_AVAILABLE_HANDLE, "saves_refused"), (Code.INTERNAL_ERROR, "saves_fail")]
)
def test_a_save_that_goes_wrong_on_one_rank_shows_until_the_next_good_save(engines, code, cause):
    engine = engines(ranks=2, refused_retry_s=0.01)
    engine.clients["rank1"].add(Fault(operation="put", code=int(code)))
    engine.serve("first", random_prompt(1))
    assert state_of(engine) == ("limited", [cause])
    engine.clients["rank1"].clear()
    engine.serve("second", random_prompt(2))
    assert state_of(engine) == ("ok", [])


def test_a_read_only_disk_tier_shows_without_statistics(engines, folder, tmp_path):
    engines(disk_dir=str(folder.root)).serve("first", random_prompt(1))
    with read_only_view(folder.root, tmp_path / "view") as view:
        engine = engines(disk_dir=str(view))
        engine.serve("second", random_prompt(2))
        assert state_of(engine) == ("limited", ["disk_read_only"])


SERVER = """
import os, sys
from pathlib import Path
from types import SimpleNamespace
from prometheus_client import Counter, Gauge, Histogram
from kvledger.observe import state
from kvledger.observe.stats import LedgerPromMetrics

if sys.argv[2]:  # as in a restarted container, this process has the id of an earlier process
    [file] = Path(os.environ["PROMETHEUS_MULTIPROC_DIR"]).glob(f"gauge_*_{sys.argv[2]}.db")
    file.rename(str(file).replace(f"_{sys.argv[2]}.db", f"_{os.getpid()}.db"))
config, types = SimpleNamespace(kv_transfer_config=None), {kind: kind for kind in (Counter, Gauge, Histogram)}
exported = LedgerPromMetrics(config, types, ["engine"], {0: ["0"]})
exported.observe(state.StateGauge().news([state.switched_off(sys.argv[1])]))
print("ready", flush=True)
input()
"""


@pytest.mark.deep
def test_the_gauges_of_an_ended_server_leave_a_kept_metrics_folder_and_those_of_a_running_server_stay(tmp_path):
    servers = []

    def start(cause, earlier_pid=""):
        command = [sys.executable, "-c", SERVER, cause, str(earlier_pid)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        servers.append(subprocess.Popen(command, env=environment(PROMETHEUS_MULTIPROC_DIR=str(tmp_path)), **pipes))
        assert "ready\n" in servers[-1].stdout
        families = MultiProcessCollector(CollectorRegistry(), os.fspath(tmp_path)).collect()
        return {sample.labels["cause"] for family in families for sample in family.samples if sample.value}

    try:
        assert start("first") == {"first"}
        assert start("second") == {"first", "second"}
        servers[0].communicate("\n", HANG_S)
        assert start("third") == {"second", "third"}
        servers[1].communicate("\n", HANG_S)
        assert start("fourth", servers[1].pid) == {"third", "fourth"}
    finally:
        for server in servers:
            server.kill()
            server.communicate()
