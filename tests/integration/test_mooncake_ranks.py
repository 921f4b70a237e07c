"""How a rank joins the store: with the devices of its GPU, and in the scheduler's namespace."""

import pickle

import pytest
import torch
from vllm.platforms import current_platform

from kvledger.errors import ConfigError
from kvledger.mooncake.host.installed import import_store

pytestmark = pytest.mark.mooncake_interface

DEVICES = ["mlx5_3", "mlx5_1", "mlx5_4,mlx5_5"]


@pytest.fixture
def second_gpu(monkeypatch):
    """The rank seems to run on the second visible GPU. vLLM's own code translates that number."""
    monkeypatch.setattr(torch.accelerator, "current_device_index", lambda: 1)
    monkeypatch.setattr(type(current_platform), "device_control_env_var", "CUDA_VISIBLE_DEVICES")


@pytest.mark.usefixtures("second_gpu")
@pytest.mark.parametrize(("visible", "gpu"), [("", 1), ("1,2", 2)])
def test_mooncake_gets_the_devices_of_the_physical_gpu(engines, monkeypatch, visible, gpu):
    native, given = import_store().MooncakeDistributedStore, []
    setup = native.setup

    def over_tcp(self, *, rdma_devices, **others):
        given.append(rdma_devices)
        return setup(self, rdma_devices="", **others)

    monkeypatch.setattr(native, "setup", over_tcp)
    monkeypatch.setattr("tests.support.clients._IDLE", {})  # a shared client has had its set-up
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    engines(device_name_per_gpu=DEVICES)
    assert sorted(given) == ["", DEVICES[gpu]], "the scheduler has no GPU"


@pytest.mark.usefixtures("second_gpu")
@pytest.mark.parametrize("visible", ["2,3", "0", "first,second"])
def test_a_gpu_without_an_entry_is_refused(engines, monkeypatch, visible):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    with pytest.raises(ConfigError) as caught:
        engines(device_name_per_gpu=DEVICES)
    assert (caught.value.field, caught.value.value) == ("device_name_per_gpu", tuple(DEVICES))


@pytest.mark.skipif(torch.accelerator.is_available(), reason="this host has a GPU")
def test_devices_per_gpu_are_refused_without_a_gpu(engines):
    with pytest.raises(ConfigError) as caught:
        engines(device_name_per_gpu=DEVICES)
    assert caught.value.field == "device_name_per_gpu"


def test_the_handshake_refuses_a_rank_in_another_namespace(engines):
    own, other = (engines(weights_version=version) for version in "ab")
    right, wrong = (pickle.loads(pickle.dumps(e.ranks[0].connector.get_handshake_metadata())) for e in (own, other))
    own.connector.set_xfer_handshake_metadata_pp_aware({(0, 0): right})
    with pytest.raises(ConfigError) as caught:
        own.connector.set_xfer_handshake_metadata_pp_aware({(0, 0): right, (0, 1): wrong})
    assert (caught.value.field, caught.value.value) == ("namespace", other.connector.snapshot()["namespace"])
