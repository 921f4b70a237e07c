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
from kvledger.errors import ConfigError
from kvledger.local_store.attachment import show_local_store
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.native import MooncakeClient
from kvledger.secret import Secret
from kvledger.settings.loading import load_settings
from kvledger.settings.secret_file import read_materials
from kvledger.tiers.disk.tier import DiskTier
from tests.support.commands import kvledger
from tests.support.live import PROMPT, live_engine, on_embedded
from tests.support.processes import running, wait_until
from tests.support.users import reachable_directory
from tests.support.volumes import read_only_view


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


def test_an_engine_refuses_a_file_that_all_can_read(engines):
    with reachable_directory() as folder, pytest.raises(ConfigError, match="chmod o-rw"):
        engines(secret_file=secret_file(folder, 1, 0o644))


def test_an_engine_with_two_ranks_warns_once_of_a_mounted_file_that_all_can_read(engines, tmp_path, caplog):
    name = Path(secret_file(tmp_path, 1, 0o644)).name
    tmp_path.chmod(0o755)
    with reachable_directory() as folder, read_only_view(tmp_path, folder / "volume") as volume:
        engines(ranks=2, secret_file=str(volume / name))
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


# -- store_secret: hidden names in memory, and plain keys on disk --------------


def listed(*options, **variables):
    result = kvledger("keys", "--json", *options, **variables)
    assert result.exit_code == 0, result.output
    (row,) = json.loads(result.stdout)["namespaces"]
    return row


def counts_of(row):
    return [row[name] for name in ("blocks", "whole", "objects", "files")]


@pytest.mark.parametrize("settings", [{}, {"compression": "zstd", "cache_prefix": "team"}], ids=str)
def test_a_block_in_memory_and_in_a_file_counts_once_and_is_cleared_for_good(local, tmp_path, settings):
    folder, facts = DiskTier(tmp_path / "disk"), {"around": on_embedded(tmp_path / "store"), "ranks": 2, **settings}
    facts["disk_dir"] = str(folder.root)  # the store's starter has secret_file, so this engine would not inherit it
    with live_engine(local, **facts) as engine:
        engine.serve("a", PROMPT)
        engine.await_files()
        fingerprint = engine.key_space.store_secrets[0].fingerprint
        first, *_, last = sorted(entry.key for entry in folder.entries())
        assert engine.clients["rank0"]._inner.remove(engine.names_of([first])) == [0]
    folder.remove(last)

    row = listed("--sample", 100)
    assert (counts_of(row), row["secrets"], row["read_back"]) == ([5, 5, 10, 9], {fingerprint: 9}, 10)
    assert f"in memory: 9 with secret {fingerprint}" in kvledger("keys").output

    cleared = kvledger("clear", row["namespace"], "--yes")
    assert (cleared.exit_code, "10 of 10 objects removed" in cleared.output) == (0, True), cleared.output
    assert (list_keys(local.metrics_port), list(folder.entries())) == ([], [])
    with live_engine(local, **facts) as engine:
        assert engine.serve("a", PROMPT) == 0


def on_master(store, **more):
    return {"MOONCAKE_MASTER": store.master_address, "KVLEDGER_MASTER_HTTP": f"127.0.0.1:{store.metrics_port}", **more}


def test_keys_and_clear_on_a_master_work_with_any_secret_and_say_when_they_count_twice(
    store, engines, folder, tmp_path
):
    old, new = secret_file(tmp_path, 1), secret_file(tmp_path, 2)
    engine = engines(store_secret=old, disk_dir=str(folder.root))
    engine.serve("a", PROMPT)
    engine.await_files()
    rotated = tmp_path / "rotated"
    rotated.write_text(f"{Path(new).read_text()}\n{Path(old).read_text()}\n")
    for secret, blocks in ((old, 5), (str(rotated), 5), (new, 10), ("auto", 10), (str(tmp_path / "absent"), 10)):
        variables = on_master(store, KVLEDGER_STORE_SECRET=secret, KVLEDGER_DISK_DIR=str(folder.root))
        assert counts_of(row := listed(**variables)) == [blocks, blocks, blocks, 5]
        assert ("counts twice" in kvledger("keys", **variables).output) == (blocks == 10)
    assert kvledger("clear", row["namespace"], "--yes", "--force", **variables).exit_code == 0
    assert (engine.stored_keys(), list(folder.entries())) == ([], [])


def test_the_doctor_names_the_objects_that_only_the_secret_keeps_from_an_engine(local, tmp_path):
    files = [secret_file(tmp_path, seed) for seed in (1, 2)]
    for settings in ({"store_secret": files[0]}, {"store_secret": "off"}, {"store_secret": files[1], "tenant_id": "a"}):
        with live_engine(local, cache_prefix="team", **settings) as engine:
            engine.serve("a", PROMPT)
            name = f"team@{engine.key_space.namespace}"
    fingerprint = Secret(read_materials(files[0])[0]).fingerprint

    def remarks(secret, prefix="team"):
        settings = load_settings({"store_secret": secret, "cache_prefix": prefix}, on_master(local))
        first, *others = doctor.round_trip(settings, with_secrets=True)
        assert all(finding.well for finding in (first, *others))
        assert all(finding.text.startswith(f"but 5 objects in the store (namespace {name})") for finding in others)
        return [(fingerprint in one.text, "`kvledger secret adopt`" in one.text) for one in others]

    assert remarks(files[0]) == [(False, True)]
    assert remarks(files[1]) == [(True, False), (False, True)]
    assert remarks("off") == [(True, False)]
    assert remarks(files[1], prefix="") == []


def test_the_doctor_shows_the_local_stores_own_secret_and_lists_no_large_store(local, tmp_path, monkeypatch):
    with live_engine(local, around=on_embedded(tmp_path / "store")) as engine:
        engine.serve("a", PROMPT)
        fingerprint = engine.key_space.store_secrets[0].fingerprint
    report = json.loads(kvledger("doctor", "--json").stdout)
    assert (report["well"], f"own secret is {fingerprint}" in str(report), "but 5" in str(report)) == (
        True,
        True,
        False,
    )
    monkeypatch.setattr(doctor, "MOST_LISTED_KEYS", 4)
    assert "the store is large" in kvledger("doctor").output


def test_verify_removes_its_objects_with_hidden_names_and_no_others(local, tmp_path):
    file = secret_file(tmp_path, 1)
    stored = []
    for prefix in ("production", "check"):
        with live_engine(local, cache_prefix=prefix, store_secret=file) as engine:
            engine.serve("a", PROMPT)
        stored.append(set(list_keys(local.metrics_port)))
    assert stored[1] > stored[0]
    Store(local.storage(load_settings({"store_secret": file}, {})), guarded=False).remove("check")
    assert set(list_keys(local.metrics_port)) == stored[0]
