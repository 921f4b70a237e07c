"""The commands and the local store beside engines that have a secret."""

import json
import logging
import random
import re
import sys
from pathlib import Path

import pytest

from kvledger.cli import doctor, gauges
from kvledger.cli.verify.store import Store
from kvledger.local_store.attachment import show_local_store
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.native import MooncakeClient
from kvledger.settings.loading import load_settings
from kvledger.tiers.disk.tier import DiskTier
from tests.support.commands import kvledger
from tests.support.live import PROMPT, live_engine, on_embedded
from tests.support.processes import running, wait_until


def secret_file(folder, seed, mode=0o600):
    file = folder / f"secret-{seed}"
    file.write_text(random.Random(seed).randbytes(32).hex())
    file.chmod(mode)
    return str(file)


@pytest.fixture
def local(start_store, tmp_path, monkeypatch):
    """A local store that passes a folder on. Its starter has a secret."""
    with monkeypatch.context() as starter:
        starter.setenv("KVLEDGER_SECRET_FILE", secret_file(tmp_path, 0))
        return start_store("service", disk_dir=str(tmp_path / "disk"), global_segment_size="32MiB")


def test_engines_with_different_secrets_share_a_local_store_that_knows_of_none(local, tmp_path, caplog):
    for pid in (local.info.pid, local.info.master_pid):
        for part in ("environ", "cmdline"):
            assert b"secret-0" not in Path(f"/proc/{pid}/{part}").read_bytes()
    caplog.set_level(logging.WARNING)
    for secret in ({"secret_file": secret_file(tmp_path, 1)}, {"secret_file": secret_file(tmp_path, 2)}, {}):
        with live_engine(
            local, around=on_embedded(tmp_path / "store"), disk_dir=str(tmp_path / "disk"), **secret
        ) as engine:
            engine.serve("a", PROMPT)
    assert len({key.split("@")[1] for key in list_keys(local.metrics_port)}) == 3
    assert [line for line in caplog.messages if re.search("local store|secret", line.replace(str(tmp_path), ""))] == []


def test_the_store_command_does_not_read_the_secret(tmp_path):
    variables = {"KVLEDGER_EMBEDDED_DIR": str(tmp_path / "store"), "KVLEDGER_GLOBAL_SEGMENT_SIZE": "16MiB"}
    variables |= {"KVLEDGER_EMBEDDED_LINGER_S": "0", "KVLEDGER_SECRET_FILE": str(tmp_path / "only engines have this")}
    log = tmp_path / "log"
    with running([sys.executable, "-m", "kvledger", "store"], log, **variables):
        wait_until(lambda: re.search("the store is up|error", log.read_text()), pause_s=0.1)
        assert "the store is up" in log.read_text()
    wait_until(lambda: show_local_store(load_settings({}, variables)) is None, pause_s=0.1)


def test_an_engine_with_two_ranks_warns_once_of_a_file_that_all_can_read(engines, tmp_path, caplog):
    engines(ranks=2, secret_file=secret_file(tmp_path, 1, 0o644))
    assert sum("every user can read" in line for line in caplog.messages) == 1


@pytest.mark.parametrize("compression", ["off", "zstd"])
def test_keys_and_clear_need_no_secret_and_use_the_name_of_the_start_line(
    local, tmp_path, caplog, monkeypatch, compression
):
    caplog.set_level(logging.INFO, "kvledger")
    settings = {"secret_file": secret_file(tmp_path, 1), "compression": compression, "cache_prefix": "team"}
    folder = DiskTier(tmp_path / "disk")
    with live_engine(local, around=on_embedded(tmp_path / "store"), **settings) as engine:
        engine.serve("a", PROMPT)
        stored = list_keys(local.metrics_port)
        wait_until(lambda: len(list(folder.entries())) == len(stored))
        keys = engine.connector.scheduler_side.keys
    (name,) = set(re.findall(r"the store knows this namespace as (\S+)", caplog.text))
    labels = f'model_name="llama",namespace="{keys.namespace}",key_prefix="{keys.prefix().removesuffix("@")}"'
    monkeypatch.setattr(gauges, "_page", lambda _: f"vllm:kvledger_info{{{labels}}} 1\n")

    listed = kvledger("keys", "--json", "--sample", 1000, "--engine", "server")
    (row,) = json.loads(listed.stdout)["namespaces"]
    assert (listed.exit_code, row["namespace"], row["models"], row["broken"]) == (0, name, ["llama"], 0)
    assert row["read_back"] == row["files"] == len(stored) > 0

    assert kvledger("clear", name, "--yes", "--force").exit_code == 0
    assert (list_keys(local.metrics_port), list(folder.entries())) == ([], [])


def test_verify_removes_its_encrypted_objects_and_no_others(local, tmp_path):
    file = secret_file(tmp_path, 1)
    with live_engine(local, cache_prefix="production", secret_file=file) as engine:
        engine.serve("a", PROMPT)
    before = set(list_keys(local.metrics_port))
    with live_engine(local, cache_prefix="check", secret_file=file) as engine:
        engine.serve("a", PROMPT)
    assert set(list_keys(local.metrics_port)) > before
    Store(local.storage(load_settings({"secret_file": file}, {})), guarded=False).remove("check")
    assert set(list_keys(local.metrics_port)) == before


def test_the_doctor_hides_the_cache_prefix_from_the_store(store, tmp_path, monkeypatch):
    seen, put = [], MooncakeClient.put

    def watched(client, keys, *buffers):
        seen.extend(keys)
        return put(client, keys, *buffers)

    monkeypatch.setattr(MooncakeClient, "put", watched)
    extra = {"secret_file": secret_file(tmp_path, 1), "cache_prefix": "customer"}
    [finding] = doctor.round_trip(load_settings(extra, {"MOONCAKE_MASTER": store.master_address}))
    assert (finding.well, len(seen), "customer" in seen[0]) == (True, 1, False)
