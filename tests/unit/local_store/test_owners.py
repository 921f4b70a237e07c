"""How many memory owners a store gets, and how they share its memory."""

from pathlib import Path

import pytest

from kvledger.errors import ConfigError
from kvledger.local_store.owners import MOST, Host, local_store_owners, shares, standalone_owners
from kvledger.settings.config import Settings
from kvledger.settings.loading import load_settings

MIB, GIB = 1 << 20, 1 << 30
MEMORY_HOST = Host(gpus=0, cores=64)


def standalone(**values: object) -> Settings:
    return load_settings({"master_server_address": "127.0.0.1:1", **values}, {})


def test_gpus_are_counted_by_their_device_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    for name in ("nvidia0", "nvidia3", "nvidia12", "nvidiactl", "nvidia-uvm", "nvidia-nvswitch0"):
        (tmp_path / name).touch()
    assert Host.here(tmp_path).gpus == 3


@pytest.mark.parametrize(
    ("gpus", "cores", "size", "owners"),
    [
        (0, 64, 4 * GIB, 1),
        (2, 64, 4 * GIB, 2),
        (8, 64, 4 * GIB, 8),
        (16, 64, 64 * GIB, 8),
        (8, 6, 4 * GIB, 3),
        (8, 64, GIB, 2),
        (8, 1, 16 * MIB, 1),
    ],
)
def test_the_embedded_store_has_one_owner_per_gpu_within_bounds(gpus: int, cores: int, size: int, owners: int) -> None:
    assert local_store_owners(None, size, Host(gpus, cores)) == owners


@pytest.mark.parametrize(
    ("values", "environ", "owners"),
    [
        ({}, {}, 8),
        ({"global_segment_size": GIB}, {}, 2),
        ({"local_hostname": "::1"}, {}, 8),
        ({"local_hostname": "[::1]:12345"}, {}, 1),
        ({"protocol": "rdma"}, {}, 1),
        ({"enable_offload": True}, {}, 1),
        ({}, {"MC_MAX_RPC_PORT": "15003"}, 1),
        ({"enable_offload": True, "store_owners": 12}, {}, 12),
    ],
)
def test_a_memory_host_gets_several_owners_where_they_help_and_do_no_harm(values, environ, owners) -> None:
    assert standalone_owners(standalone(**values), MEMORY_HOST, environ) == owners


@pytest.mark.parametrize(
    ("owners", "values"),
    [(MOST + 1, {}), (3, {"global_segment_size": 47 * MIB}), (2, {"local_hostname": "127.0.0.1:12345"})],
)
def test_an_impossible_number_is_refused(owners, values) -> None:
    with pytest.raises(ConfigError) as caught:
        standalone_owners(standalone(store_owners=owners, **values), MEMORY_HOST, {})
    assert (caught.value.field, caught.value.value) == ("store_owners", owners)


@pytest.mark.parametrize(("size", "count"), [(17 * MIB, 1), (48 * MIB, 3), (4 * GIB, 7), (10**9 + 1, 8)])
def test_shares_are_nearly_equal_and_add_up(size: int, count: int) -> None:
    sizes = shares(size, count)
    assert (sum(sizes), len(sizes)) == (size, count)
    assert max(sizes) - min(sizes) <= 16 * MIB <= min(sizes)
