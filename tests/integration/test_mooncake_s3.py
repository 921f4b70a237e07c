"""Mooncake's SSD tier in a real S3 bucket, by the recipe of docs/guides/storage.md. Run it with `./dev test --mooncake 0.3.14`."""

import contextlib

import pytest
from packaging.version import Version

from harness.cluster import running_master
from kvledger.mooncake.host.installed import installed_distribution
from tests.support import s3
from tests.support.live import live_engine
from tests.support.processes import wait_until
from tests.support.stores import store_service

pytestmark = [
    pytest.mark.long,
    pytest.mark.mooncake_interface,
    pytest.mark.skipif(Version(installed_distribution()[1]) < Version("0.3.14"), reason="needs Mooncake 0.3.14"),
]

MASTER_FLAGS = (
    "--eviction_high_watermark_ratio=0.865",
    "--eviction_ratio=0.03",
    "--enable_offload=true",
    "--promotion_on_hit=true",
    "--promotion_admission_threshold=1",
    "--promotion_max_per_heartbeat=256",
)
RECIPE = {
    "MOONCAKE_OFFLOAD_STORAGE_BACKEND_DESCRIPTOR": "distributed_storage_backend",
    "MOONCAKE_DFS_FS_ADAPTER": "s3",
    "MOONCAKE_DFS_ROOT_DIR": "/kv",
    "MOONCAKE_S3_BUCKET": s3.BUCKET,
    "MOONCAKE_S3_REGION": s3.REGION,
    "MOONCAKE_S3_PATH_STYLE": "true",
    "MOONCAKE_S3_ACCESS_KEY_ID": s3.KEY,
    "MOONCAKE_S3_SECRET_ACCESS_KEY": s3.SECRET,
}
KEPT = list(range(100, 117))
EXPIRED = list(range(200, 217))
BLOCKS = 4


@contextlib.contextmanager
def engine_on_new_store(folder, bucket):
    """The master, the memory owner and its directory are new, so only the bucket can have objects."""
    folder.mkdir()
    variables = RECIPE | s3.NO_CLOUD | {"MOONCAKE_S3_ENDPOINT": bucket.endpoint}
    with running_master(folder, *MASTER_FLAGS) as master:
        settings = {
            "master_server_address": master.master_address,
            "master_http": f"127.0.0.1:{master.metrics_port}",
            "local_hostname": "127.0.0.1",
            "global_segment_size": "32MiB",
            "ssd_tier_dir": str(folder / "disk"),
        }
        with store_service(folder / "store.log", variables, **settings) as owner:
            assert owner.poll() is None, (folder / "store.log").read_text()
            # No kernel runs, so computing takes no time, and every load would be declined.
            with live_engine(master, decline_slow_loads=False) as engine:
                yield engine


def computed(engine, prompt):
    assert engine.scheduler.reset_prefix_cache()
    name = f"r{len(engine.requests)}"
    engine.serve(name, prompt, max_tokens=1)
    engine.assert_outputs()
    return engine.computed[name]


def await_objects(engine, bucket):
    """Wait until the bucket has the blocks of the last request. Returns their names there."""
    hashes = [one.hex() for one in list(engine.requests.values())[-1].block_hashes]

    def names():
        keys = [key for key in engine.plain_keys() if any(one in key for one in hashes)]
        hidden = [name.rpartition("@")[2] for name in engine.names_of(keys)]
        return [name for name in bucket.names() if any(one in name for one in hidden)]

    wait_until(lambda: len(names()) == BLOCKS, pause_s=0.2)
    return names()


def test_the_bucket_outlives_the_store_and_an_expired_object_is_written_again(tmp_path):
    with s3.running_s3(tmp_path) as bucket:
        with engine_on_new_store(tmp_path / "first", bucket) as engine:
            assert computed(engine, KEPT) == len(KEPT)
            await_objects(engine, bucket)
            assert computed(engine, EXPIRED) == len(EXPIRED)
            expired = await_objects(engine, bucket)

        with engine_on_new_store(tmp_path / "second", bucket) as engine:
            assert computed(engine, KEPT) == 1
            for name in expired:  # as a lifecycle rule does
                bucket.delete(name)
            assert computed(engine, EXPIRED) == len(EXPIRED)
            await_objects(engine, bucket)
            assert computed(engine, EXPIRED) == 1
