"""The size of a store's SSD tier, Mooncake's variables, and what is said when the disk does not work."""

import threading

import pytest

from kvledger.errors import ConfigError
from kvledger.local_store.disk import CHECK_S, MOST_BY_DEFAULT, SLOW_S, Disk, disk_root
from kvledger.mooncake.ssd_folder import VARIABLE
from kvledger.settings.loading import load_settings
from kvledger.tiers.disk.space import Space
from tests.support.limits import HANG_S

GIB = 1 << 30
CLUSTER = {"master_server_address": "127.0.0.1:50051"}
LIMIT = "MOONCAKE_OFFLOAD_BUCKET_MAX_TOTAL_SIZE"
BUFFER = "MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES"


@pytest.fixture
def opened(tmp_path):
    disks = []

    def open_disk(environ, owners=1, **values):
        disks.append(Disk(tmp_path))
        disks[-1].open(load_settings({**CLUSTER, "ssd_tier_dir": str(tmp_path), **values}, {}), owners, environ)
        return disks[-1]

    yield open_disk
    for folder in (folder for disk in disks for folder in disk.folders):
        folder.release()


@pytest.mark.parametrize(("free", "size"), [(10 * GIB, 5 * GIB + 4096), (4096 * GIB, MOST_BY_DEFAULT)])
def test_the_default_is_half_of_the_room_and_own_files_are_room(opened, tmp_path, monkeypatch, free, size):
    (tmp_path / "kvledger-0").mkdir()
    (tmp_path / "kvledger-0" / "1.bucket").write_bytes(b"x" * 8192)
    monkeypatch.setattr(Space, "of", lambda _: Space(free, 0, 0))
    assert opened({}).size == size


def test_a_folder_above_its_limit_loses_its_oldest_files_before_mooncake_opens_it(opened, tmp_path):
    (own := tmp_path / "kvledger-0").mkdir()
    for number in range(5, 15):
        (own / f"{number}.bucket").write_bytes(bytes(1000))
        (own / f"{number}.meta").touch()
    opened({LIMIT: "3500"})
    assert {file.name for file in own.iterdir()} == {f"{n}.{kind}" for n in (12, 13, 14) for kind in ("bucket", "meta")}


def test_the_owners_share_the_size(opened):
    disk = opened(environ := {}, owners=4, store_owners=4, disk_size="4GiB")
    assert (disk.size, len(disk.folders)) == (4 * GIB, 4)
    assert int(environ[BUFFER]) == 256 << 20
    assert 0.9 * GIB < int(environ[LIMIT]) < GIB


def test_the_variables_of_mooncake_win(opened, tmp_path):
    given = {LIMIT: str(GIB), "MOONCAKE_DISK_EVICTION_HIGH_WATERMARK_RATIO": "0.85", BUFFER: "7"}
    assert opened(environ := dict(given), disk_size="4GiB").size == GIB
    assert environ == given | {"MOONCAKE_OFFLOAD_TOTAL_SIZE_LIMIT_BYTES": str(GIB)}
    assert disk_root(load_settings(CLUSTER | {"ssd_tier_dir": "/ours"}, {}), {VARIABLE: str(tmp_path)}) == tmp_path
    assert disk_root(load_settings({}, {}), {VARIABLE: str(tmp_path)}) is None


@pytest.mark.parametrize(
    ("values", "has_tier"),
    [
        ({"disk_dir": "/ours"}, False),
        ({"disk_dir": "/ours", "enable_offload": True}, False),
        ({"ssd_tier_dir": "/ours"}, False),
        ({"enable_offload": True}, True),
    ],
)
def test_the_local_store_has_the_tier_only_for_enable_offload(tmp_path, values, has_tier):
    assert disk_root(load_settings(values, {}), {VARIABLE: str(tmp_path)}) == (tmp_path if has_tier else None)


def test_the_tiers_own_setting_wins_and_a_local_store_refuses_one_path_for_both():
    assert str(disk_root(load_settings(CLUSTER | {"disk_dir": "/folder", "ssd_tier_dir": "/tier"}, {}), {})) == "/tier"
    with pytest.raises(ConfigError, match="use two directories"):
        load_settings({"disk_dir": "/both", "ssd_tier_dir": "/both/"}, {})


def test_a_folder_of_enable_offload_keeps_the_limit_of_mooncake(opened):
    assert (opened(environ := {}, ssd_tier_dir=None, enable_offload=True).size, environ) == (0, {})


def test_a_slow_disk_is_said_once_and_so_is_its_recovery(opened, monkeypatch, caplog):
    disk, written = opened({}), threading.Event()
    monkeypatch.setattr("os.fdatasync", lambda _: written.wait(HANG_S))
    now = disk._checked_at + CHECK_S + 1
    for seconds in (0, SLOW_S + 1, SLOW_S + 2):
        disk.watch(now + seconds)
    assert caplog.text.count("a write takes more than 10 s") == 1
    written.set()
    for seconds in (20, 40):
        disk._check.result(HANG_S)
        disk.watch(now + seconds)
        if disk.problem:
            disk.watch(now + 40)
    assert (disk.problem, caplog.text.count("works again")) == ("", 1)
