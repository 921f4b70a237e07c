"""`kvledger doctor` beside a real master that the operator has started. The master has no memory of its own."""

import contextlib
import json
import re
import subprocess

import pytest
from typer.testing import CliRunner

from harness.store_secret import store_secret
from kvledger.cli import doctor
from kvledger.cli.app import app
from kvledger.local_store.master import end_master
from kvledger.local_store.ports import free_ports
from kvledger.mooncake import selftest
from kvledger.mooncake.host.addresses import master_answers
from kvledger.mooncake.host.installed import master_binary
from kvledger.settings.loading import load_settings
from tests.support.processes import wait_until

OURS = "--eviction_high_watermark_ratio=0.865 --eviction_ratio=0.03"
REFUSES = "can refuse saves"
UNKNOWN = "were not checked"
FINE = "evicts before the store is full"


@pytest.fixture(autouse=True)
def _one_put(monkeypatch):
    monkeypatch.setattr(selftest, "RETRY_FOR_S", 0)


@pytest.fixture
def start_master(tmp_path):
    (tmp_path / "master.yaml").write_text("eviction_high_watermark_ratio: 0.95\n")
    (tmp_path / "flags").write_text("--eviction_high_watermark_ratio=0.95\n")
    with contextlib.ExitStack() as stack:

        def start(flags: str) -> str:
            port, http = free_ports(2)
            place = f"--rpc_address=127.0.0.1 --rpc_port={port} --metrics_host=127.0.0.1 --metrics_port={http}"
            with (tmp_path / "log").open("w") as log:
                master = subprocess.Popen([master_binary(), *place.split(), *flags.split()], cwd=tmp_path, stderr=log)
            stack.callback(end_master, master)
            wait_until(lambda: master_answers(f"127.0.0.1:{port}", 1.0))
            return f"127.0.0.1:{port}"

        yield start


def settings_for(master: str, **more: str):
    return load_settings({"master_server_address": master, **more}, {})


def test_mooncakes_default_flags_give_a_warning_and_no_failure(start_master):
    variables = {"MOONCAKE_MASTER": start_master(""), "KVLEDGER_GLOBAL_SEGMENT_SIZE": "64MiB"}
    variables["KVLEDGER_STORE_SECRET"] = store_secret()
    result = CliRunner().invoke(app, ["doctor", "--json"], env=variables)
    report = json.loads(result.stdout)
    assert (result.exit_code, report["well"]) == (0, True)
    assert re.search(f"but .*{REFUSES}.*{OURS}; that empties the store", str(report["findings"]))


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ("", REFUSES),
        (OURS, FINE),
        ("-eviction-high-watermark-ratio 0.8", FINE),
        (f"{OURS} --eviction_ratio=0.003", "many small evictions"),
        (f"{OURS} --config_path=master.yaml", FINE),
        ("--config_path=master.yaml", UNKNOWN),
        (f"{OURS} --flagfile=flags", UNKNOWN),
    ],
)
def test_the_doctor_names_the_flags_that_the_master_logs(start_master, tmp_path, flags, said):
    [finding] = doctor.eviction(settings_for(start_master(flags)))
    assert (finding.well, said in finding.text, finding.text.startswith("but")) == (True, True, said != FINE)
    if said != UNKNOWN:
        ratio, watermark = re.findall(r", (eviction_\w*ratio=[\d.]+)", (tmp_path / "log").read_text())
        assert f"has --{watermark} --{ratio}," in finding.text


def test_the_flags_of_another_master_do_not_count(start_master):
    ours = start_master(OURS)
    masters = {
        ours.replace("127.0.0.1", "localhost"): FINE,
        start_master(""): REFUSES,
        f"etcd://{ours}": UNKNOWN,
    }
    for master, said in masters.items():
        [finding] = doctor.eviction(settings_for(master))
        assert said in finding.text


@pytest.mark.parametrize(
    ("mode", "level", "is_well", "is_shown"),
    [("embedded", None, True, False), ("standalone-store", None, False, True), ("embedded", "WARNING", True, True)],
)
def test_mooncake_speaks_only_about_a_failure_or_when_asked(
    start_master, capfd, monkeypatch, mode, level, is_well, is_shown
):
    if level:
        monkeypatch.setenv("MC_LOG_LEVEL", level)
    [finding] = doctor.round_trip(settings_for(start_master(OURS), mode=mode))
    output = capfd.readouterr().err
    assert finding.well == is_well
    assert "insufficient space" in output if is_shown else output == ""
