"""What vLLM is told at start-up and kvledger about vLLM's configuration."""

import copy
from types import SimpleNamespace

import pytest
import torch
from vllm.config import KVTransferConfig, set_current_vllm_config
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.utils import get_kv_connector_cache_layout
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import MultiConnector

from kvledger import plugin
from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.worker import build
from kvledger_conformance.engine.compat import Shape, as_rank, make_config
from tests.support.releases import Layer, cache_of
from tests.unit.refusals import refuses


def test_entry_point_registers_the_class_under_its_own_name():
    plugin.register()
    plugin.register()
    found = KVConnectorFactory.get_connector_class_by_name(plugin.NAME)
    assert found.__name__ == plugin.NAME


class Ranked(MooncakeLedgerConnector):
    """kvledger without a store."""

    parts = Parts(connect_store=lambda *_, **__: SimpleNamespace(close=lambda *_: None, count_faults_in=lambda _: None))


def multi_connector(monkeypatch, **fields) -> MultiConnector:
    """vLLM's real MultiConnector with kvledger as its child, built as a worker builds it; `fields` of the outer
    KVTransferConfig."""
    for group in ("get_pp_group", "get_pcp_group"):
        monkeypatch.setattr(build, group, lambda: SimpleNamespace(rank_in_group=0))
    monkeypatch.setattr(build, "get_tensor_model_parallel_rank", lambda: 1)  # rank 0 tests its store
    child = {
        "kv_connector": "Ranked",
        "kv_connector_module_path": __name__,
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {"master_server_address": "127.0.0.1:1", **fields.pop("extra", {})},
    }
    config = copy.copy(make_config(Shape(), "MultiConnector", None, {}))
    config.kv_transfer_config = KVTransferConfig(
        kv_connector="MultiConnector",
        kv_role="kv_both",
        kv_connector_extra_config={"connectors": [child]},
        **fields,
    )
    with set_current_vllm_config(config):
        return MultiConnector(config, KVConnectorRole.WORKER, cache_of(Layer(block_size=4).group()))


def test_a_child_of_multi_connector_is_refused_where_a_lost_key_would_end_its_request(monkeypatch):
    """Core reads the outer policy, whatever the child's own says; the default is to fail."""
    with refuses("kv_load_failure_policy", "fail", naming="MultiConnector"):
        multi_connector(monkeypatch)


def test_a_child_of_multi_connector_starts_where_core_recomputes_or_the_child_never_loads(monkeypatch):
    for fields in ({"kv_load_failure_policy": "recompute"}, {"extra": {"enable_lookup": False}}):
        built = multi_connector(monkeypatch, **fields)
        assert isinstance(built.sub_connectors[0], Ranked)
        built.shutdown()


def test_direct_transfers_of_device_memory_are_refused_when_the_caches_are_registered(monkeypatch):
    """The wheel without CUDA cannot address a device; `meta` stands for one."""
    monkeypatch.setattr(build, "installed_distribution", lambda: ("mooncake-transfer-engine-non-cuda", "0.3.13"))
    direct = {"transfer_mode": "direct", "enable_lookup": False}
    (child,) = multi_connector(monkeypatch, extra=direct).sub_connectors
    with refuses("transfer_mode", "direct", naming="meta"):
        child.register_kv_caches({"layer0": torch.zeros(15, 4, 8, device="meta")})


def test_an_engine_that_only_gives_memory_starts_whatever_its_model_caches():
    """Of these layers vLLM reuses nothing by prefix."""
    layer = Layer("RSWA", {"rswa_window": 8}, block_size=4)

    def build(role: str) -> MooncakeLedgerConnector:
        extra = {"master_server_address": "127.0.0.1:1", "enable_lookup": False}
        config = make_config(Shape(role=role), "Ranked", __name__, extra)
        with as_rank(1, Shape(ranks=2)):  # rank 0 tests its store
            return Ranked(config, KVConnectorRole.WORKER, cache_of(layer.group()))

    build("kv_consumer").register_kv_caches({"layer0": torch.zeros(15, 4, 8)})
    assert layer.name in build("kv_producer").snapshot()["without_store"]


def test_vllm_is_asked_for_heads_in_one_piece_where_direct_transfers_must_share_them():
    """Through vLLM's own function, which it asks when it decides on the layout."""

    def wanted(**extra):
        return get_kv_connector_cache_layout(
            make_config(Shape(), "MooncakeLedgerConnector", "kvledger.connector", extra)
        )

    assert wanted(share_tp="on", transfer_mode="direct") == "LBHNC"
    assert wanted(share_tp="on") is wanted(transfer_mode="direct") is None


@pytest.mark.parametrize("variable", ["PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF"])
def test_direct_rdma_refuses_memory_that_pytorch_may_remap(monkeypatch, variable):
    """vLLM thinks that PYTORCH_ALLOC_CONF wins, but PyTorch reads it last. `meta` stands for a GPU."""
    monkeypatch.setenv("PYTORCH_ALLOC_CONF", "max_split_size_mb:64")
    monkeypatch.setenv(variable, "garbage_collection_threshold:0.8, expandable_segments: True")
    direct = {"transfer_mode": "direct", "protocol": "rdma", "enable_lookup": False}
    (child,) = multi_connector(monkeypatch, extra=direct).sub_connectors
    with refuses("transfer_mode", "direct", naming=f"expandable_segments from {variable}"):
        child.register_kv_caches({"layer0": torch.zeros(15, 4, 8, device="meta")})


@pytest.mark.parametrize(
    ("protocol", "device", "cumem"), [("tcp", "cuda", False), ("rdma", "cpu", False), ("rdma", "cuda", True)]
)
def test_expandable_segments_are_allowed_where_no_registered_page_can_move(monkeypatch, protocol, device, cumem):
    monkeypatch.setenv("PYTORCH_ALLOC_CONF", "expandable_segments:True")
    build.check_allocator(protocol, device, cumem=cumem)
