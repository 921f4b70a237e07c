"""The SSD tier with real engines: two ranks evict to disk, two new ranks load from there, and each object is audited."""

import contextlib

import pytest

from harness.driver import Driver
from harness.model import default_model
from harness.plan import ONE_THREAD_PER_RANK, Plan
from kvledger.mooncake.master_http import list_keys
from kvledger.mooncake.native import MooncakeClient
from tests.support.disks import QUICK_TIER, disk_store, without_self_tests
from tests.support.families import make_family
from tests.support.storage import storage_of

pytestmark = pytest.mark.usefixtures("forked_engines")

SETTINGS = {"mode": "embedded", "global_segment_size": "64MiB", "enable_offload": True}


@pytest.mark.deep
def test_objects_of_two_ranks_are_right_after_eviction_to_disk(tmp_path, monkeypatch):
    disk = tmp_path / "disk"
    disk.mkdir()
    for name, value in (QUICK_TIER | ONE_THREAD_PER_RANK | {"MOONCAKE_OFFLOAD_FILE_STORAGE_PATH": str(disk)}).items():
        monkeypatch.setenv(name, value)
    model = make_family("llama", tmp_path / "model", default_model(1))
    plan = Plan(
        model=str(model),
        tensor_parallel=2,
        num_prompts=12,
        max_new_tokens=32,
        pool_blocks=48,
        extra=SETTINGS,
        connector="tests.support.disk_connector:WaitsForDisk",
    )
    driver = Driver(plan, tmp_path, tmp_path)
    runs = {"reference": driver.reference()}
    for role in ("cold", "warm"):  # each has a new master, so only the files outlive an engine
        with disk_store(tmp_path, "--enable_offload=true") as store:
            monkeypatch.setenv("TEST_MASTER_HTTP_PORT", str(store.metrics_port))
            runs[role] = driver.engine(role, store_address=store.master_address)
        assert runs[role]["tokens"] == runs["reference"]["tokens"]

    with disk_store(tmp_path, "--enable_offload=true") as store, contextlib.ExitStack() as owners:
        settings = storage_of(SETTINGS | {"master_server_address": store.master_address}).client()
        for name in ("first", "second"):
            owners.callback(MooncakeClient.connect(settings, segment_bytes=16 << 20, name=name).close, 5.0)
        keys = without_self_tests(list_keys(store.metrics_port))
        store.await_eviction(keys)
        findings = driver.audit(store.master_address, keys, driver.complete(runs))

    assert findings["poisoned"] == 0, findings
    assert findings["audited"] > 0
    assert runs["warm"]["hit_tokens"] > runs["cold"]["hit_tokens"]
    assert {result for result, jobs in runs["warm"]["snapshot"]["load_jobs"].items() if jobs} == {"done"}
    assert {file.parent.name for file in disk.rglob("*.bucket")} == {"kvledger-0", "kvledger-1"}
