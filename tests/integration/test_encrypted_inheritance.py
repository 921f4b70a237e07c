"""An engine without `secret_file` does not inherit a disk tier that another engine encrypts."""

import os
import signal

import pytest

from kvledger.cli.stored_files import inherited_disk_dir
from kvledger.local_store.attachment import show_local_store
from kvledger.local_store.launch import launched_daemon
from kvledger.settings.loading import load_settings
from kvledger.tiers.disk.tier import DiskTier
from tests.support.fleets import keys_in
from tests.support.limits import HANG_S
from tests.support.live import PROMPT, live_engine, on_embedded
from tests.support.secret_files import FIRST, write_secrets


@pytest.fixture
def disk(tmp_path):
    return {"disk_dir": str(tmp_path / "disk")}


@pytest.fixture
def secret(tmp_path):
    return {"secret_file": write_secrets(tmp_path / "secret", FIRST)}


def disk_dir_of(store, **values):
    return store.storage(load_settings(values, {})).disk_dir


def test_a_default_engine_writes_no_plain_file_into_an_encrypted_disk_tier(start_store, disk, secret, tmp_path, caplog):
    store, tier = start_store(**disk, **secret), DiskTier(tmp_path / "disk")
    tier.open()
    with live_engine(store, around=on_embedded(store.directory)) as engine:
        engine.serve("a", PROMPT)
        engine.await_files()
    assert keys_in(tier) == set()
    assert f"does not inherit the disk tier in {tier.root}" in caplog.text


@pytest.mark.parametrize("role", ["engine", "service"])
def test_it_takes_a_secret_or_its_name_to_use_an_encrypted_disk_tier(start_store, disk, secret, role):
    start_store(role, **disk, **secret)
    store = start_store()
    assert disk_dir_of(store) is None
    assert disk_dir_of(store, **secret) == disk_dir_of(store, **disk) == disk["disk_dir"]


@pytest.mark.parametrize("names_it", [True, False])
def test_a_later_engine_that_encrypts_the_disk_tier_counts_too(start_store, disk, secret, names_it):
    start_store("service", **disk)
    start_store(**secret, **disk if names_it else {})
    assert disk_dir_of(start_store()) is None


def test_a_secret_that_is_not_used_in_the_disk_tier_does_not_count(start_store, disk, secret, tmp_path):
    start_store(**disk, store_secret=secret["secret_file"])
    start_store("check", **disk, **secret)
    start_store(**secret, inherit_disk_dir=False)
    start_store(**secret, disk_dir=str(tmp_path / "other"))
    assert disk_dir_of(start_store()) == disk["disk_dir"]


def test_an_engine_that_attaches_before_the_stores_starter_does_not_inherit(start_store, disk, secret, tmp_path):
    settings = load_settings({"global_segment_size": "16MiB", **disk, **secret}, os.environ)
    with launched_daemon(tmp_path / "store", settings, disk["disk_dir"]):
        store = start_store()
    assert (show_local_store(settings).disk, disk_dir_of(store)) == (disk["disk_dir"], None)


@pytest.mark.parametrize("is_starter", [True, False])
def test_a_crash_of_the_store_does_not_pass_an_encrypted_disk_tier_on(start_store, disk, secret, is_starter):
    if not is_starter:
        start_store(**disk)
    store = start_store(**disk, **secret)
    os.kill(store.info.pid, signal.SIGKILL)
    assert store.wait_ended(HANG_S)
    assert disk_dir_of(start_store()) is None


def test_the_doctor_examines_only_a_disk_tier_that_the_engine_would_inherit(start_store, disk, secret):
    start_store(**disk, **secret)
    found = [inherited_disk_dir(load_settings(values, os.environ)) for values in ({}, secret)]
    assert found == [None, disk["disk_dir"]]
