"""What vLLM's own `create_engine_config` refuses for kvledger. `LLM` and `vllm serve` call it before they start an engine."""

import dataclasses
import json
import os
from unittest import mock

import pytest
from vllm.config import KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.engine.arg_utils import EngineArgs

from kvledger import plugin
from kvledger.assembly import Parts
from kvledger.connector import MooncakeLedgerConnector
from kvledger.errors import SetupError
from kvledger_conformance.engine.compat import TINY_MODEL
from tests.support.releases import until
from tests.unit.refusals import refuses

pytestmark = pytest.mark.vllm_interface

OWN = {"kv_connector": plugin.NAME, "kv_role": "kv_both"}
NO_CHOICE = {"master_server_address": "127.0.0.1:1"}
MASTER = NO_CHOICE | {"store_secret": "off"}
MLA = {"model_type": "deepseek_v2", "kv_lora_rank": 32, "qk_rope_head_dim": 16}
"""vLLM decides on MLA by these fields. The architecture stays, so no further model class is imported."""


def own(**settings):
    return OWN | {"kv_connector_extra_config": settings}


def subclass(name, **settings):
    return own(**settings) | {"kv_connector": name, "kv_connector_module_path": __name__}


class Unchanged(MooncakeLedgerConnector):
    pass


class OwnFence(MooncakeLedgerConnector):
    parts = Parts(record_fence=lambda _: None)


class OwnClient(MooncakeLedgerConnector):
    parts = Parts(connect_store=lambda *_, **__: None)


class PartsOnDemand(MooncakeLedgerConnector):
    parts = property(lambda _: OwnClient.parts)


class OwnConstructor(MooncakeLedgerConnector):
    def __init__(self, vllm_config, role, kv_cache_config):
        super().__init__(vllm_config, role, kv_cache_config)


class OwnSettings(OwnConstructor):
    """A constructor may remove a setting of its own. The hooks that come earlier must not see that setting either."""

    @classmethod
    def kv_cache_access(cls, kv_transfer_config):
        return super().kv_cache_access(KVTransferConfig(**OWN))


class TakesTheCache(MooncakeLedgerConnector):
    def register_kv_caches(self, kv_caches):
        super().register_kv_caches(kv_caches)


NO_DEVICE = {"protocol": "rdma", "device_name": "no_such_device", **MASTER}
NO_FILE = {"secret_file": "/no/such/file"}
OTHER = {"kv_connector": "ExampleConnector", "kv_role": "kv_both"}


def together(*children):
    outer = {"kv_connector_extra_config": {"connectors": list(children)}, "kv_load_failure_policy": "recompute"}
    return under_multi_connector(None, **outer)


def under_multi_connector(child, **outer):
    return OWN | {"kv_connector": "MultiConnector", "kv_connector_extra_config": {"connectors": [child]}} | outer


@pytest.fixture
def configure(tmp_path, monkeypatch):
    monkeypatch.setattr("kvledger.connector.share_vllm_logging", lambda: None)  # the other tests keep their logging
    monkeypatch.setattr("vllm.model_executor.models.registry._run_in_subprocess", lambda inspect: inspect())
    plugin.register()

    def configure(transfer=OWN, model=None, **arguments):
        (tmp_path / "config.json").write_text(json.dumps(TINY_MODEL | (model or {})))
        usual = {"skip_tokenizer_init": True, "dtype": "float32", "max_model_len": 64, "enforce_eager": True}
        connector = transfer and KVTransferConfig(**transfer)
        return EngineArgs(str(tmp_path), kv_transfer_config=connector, **usual | arguments).create_engine_config()

    return configure


def test_mla_on_a_cpu_is_refused_only_if_the_engine_would_use_the_store(configure):
    with pytest.raises(SetupError, match=r"kvledger cannot work with model = .*MLA"):
        configure(model=MLA)
    assert configure(None, MLA).model_config.use_mla
    configure(own(enable_lookup=False) | {"kv_role": "kv_consumer"}, MLA)


@pytest.mark.parametrize(
    ("transfer", "field"),
    [
        (own(cache_prefx="a"), "cache_prefx"),
        (own(secret_file="/no/such/file"), "secret_file"),
        (own(store_secret="/no/such/file"), "store_secret"),
        (own(**NO_CHOICE), "store_secret"),
        (own(start_without_store=True, **NO_CHOICE), "store_secret"),
        (own(transfer_mode="direct", **NO_CHOICE), "store_secret"),
        (together(OTHER, own(**NO_CHOICE)), "store_secret"),
        (subclass("OwnFence", **NO_CHOICE), "store_secret"),
        (subclass("OwnClient", store_secret="/no/such/file"), "store_secret"),
        (own(protocol="efa", **MASTER), "protocol"),
        (under_multi_connector(OWN), "kv_load_failure_policy"),
        (under_multi_connector(own(cache_prefx="a"), kv_load_failure_policy="recompute"), "cache_prefx"),
        (own(cache_prefx="a") | {"kv_connector_module_path": "kvledger.connector"}, "cache_prefx"),
        (subclass("Unchanged", protocol="efa", **MASTER), "protocol"),
        (subclass("OwnFence", protocol="efa", **MASTER), "protocol"),
        (subclass("OwnClient", **NO_FILE), "secret_file"),
    ],
)
def test_a_wrong_setting_is_refused_without_cuda_graphs_too(configure, transfer, field):
    with refuses(field):
        configure(transfer)


@pytest.mark.parametrize(
    ("transfer", "arguments"),
    [
        (subclass("OwnClient", **NO_DEVICE), {}),
        (subclass("PartsOnDemand", **NO_DEVICE), {}),
        (subclass("OwnClient", **NO_CHOICE), {}),
        (own(enable_lookup=False, **NO_CHOICE) | {"kv_role": "kv_consumer"}, {}),
        (subclass("OwnConstructor", **NO_DEVICE), {}),
        (subclass("OwnConstructor", **NO_FILE), {}),
        (subclass("OwnSettings", a_setting_of_its_own=1), {}),
        (together(OTHER, subclass("OwnClient", **NO_DEVICE)), {}),
        (own(**NO_FILE), {"worker_cls": "a_program.Worker"}),
        (own(start_without_store=True, **NO_DEVICE), {}),
        (own(**NO_DEVICE), {"enable_prefix_caching": False, "enable_chunked_prefill": False}),
        (own(**NO_DEVICE), {"model": {"is_encoder_decoder": True}}),
    ],
)
def test_nothing_is_refused_that_the_engine_may_never_use(configure, transfer, arguments):
    configure(transfer, **arguments)


def test_the_file_of_the_in_tree_connector_needs_a_choice_of_secret_too(configure, tmp_path, monkeypatch):
    (tmp_path / "mooncake.json").write_text(json.dumps(NO_CHOICE))
    monkeypatch.setenv("MOONCAKE_CONFIG_PATH", str(tmp_path / "mooncake.json"))
    with refuses("store_secret", naming="\n    export KVLEDGER_STORE_SECRET=off"):
        configure()
    monkeypatch.setenv("KVLEDGER_STORE_SECRET", "off")
    configure()


def test_a_child_that_may_not_load_needs_no_policy_for_failed_loads(configure, monkeypatch):
    monkeypatch.setattr("kvledger.cache.token_data.HARMLESS_SECTIONS", frozenset())  # as after new options of vLLM
    configure(under_multi_connector(OWN))


@pytest.fixture
def registered_subclass(monkeypatch):
    monkeypatch.setitem(KVConnectorFactory._registry, "Registered", lambda: Unchanged)


REGISTERED = OWN | {"kv_connector": "Registered"}


@pytest.mark.usefixtures("registered_subclass")
@pytest.mark.parametrize("transfer", [OWN, subclass("OwnConstructor"), REGISTERED, together(OTHER, together(OWN))])
def test_vllms_offloading_may_not_replace_kvledger(configure, transfer):
    with refuses("kv_offloading_size", 1, naming="MultiConnector"):
        configure(transfer, kv_offloading_size=1)


def test_a_program_that_builds_the_configuration_itself_may_not_replace_kvledger_either(configure):
    config = configure()
    config.cache_config.kv_offloading_size = 1
    with refuses("kv_offloading_size"):
        dataclasses.replace(config)


@pytest.mark.parametrize("transfer", [None, OTHER])
def test_vllms_offloading_works_without_kvledger(configure, transfer):
    assert configure(transfer, kv_offloading_size=1).kv_transfer_config.kv_connector == "OffloadingConnector"


@pytest.fixture
def expandable(monkeypatch):
    value = "max_split_size_mb:64,expandable_segments:True"
    monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", value)
    return value


@pytest.mark.usefixtures("registered_subclass")
@pytest.mark.parametrize(
    "transfer",
    [OWN, own(transfer_mode="direct", **MASTER), subclass("OwnConstructor"), REGISTERED, together(OWN, REGISTERED)],
)
def test_kvledger_alone_starts_with_expandable_segments_and_changes_nothing(configure, expandable, transfer):
    config = configure(transfer)
    dataclasses.replace(config)  # as a rank does for a draft model
    assert os.environ["PYTORCH_CUDA_ALLOC_CONF"] == expandable
    assert not config.model_config.enable_cumem_allocator


@pytest.mark.usefixtures("expandable")
@pytest.mark.parametrize("transfer", [OTHER, together(OWN, OTHER), subclass("TakesTheCache")])
def test_vllm_still_refuses_expandable_segments_if_other_code_gets_the_cache(configure, transfer):
    configure()
    with pytest.raises(ValueError, match="unset expandable_segments"):
        configure(transfer)


def test_a_host_without_ranks_need_not_have_their_files(configure):
    configure(own(secret_file="/no/such/file"), data_parallel_size=2, data_parallel_size_local=0)


@until(32)
def test_direct_transfers_are_refused_with_sleep_mode(configure):
    from vllm.platforms import current_platform

    sleeps = mock.patch.object(type(current_platform), "is_sleep_mode_available", return_value=True)
    allocator = mock.patch("vllm.config.model.is_cumem_allocator_available", return_value=True, create=True)
    with sleeps, allocator, refuses("transfer_mode", "direct", naming="sleep"):
        configure(own(transfer_mode="direct", **MASTER), enable_sleep_mode=True)


def test_an_encoder_decoder_model_gets_no_connector_because_vllms_scheduler_allows_none(configure, caplog):
    assert configure(model={"is_encoder_decoder": True}).kv_transfer_config is None
    assert caplog.text.count("serves without the store") == 1


def test_require_store_refuses_what_the_configuration_shows_before_the_weights_load(configure):
    both_off = {"enable_prefix_caching": False, "enable_chunked_prefill": False}
    configure(**both_off)
    with refuses("enable_prefix_caching", naming="require_store"):
        configure(own(require_store=True), **both_off)


def test_the_front_end_exports_the_state_of_an_encoder_decoder_model(configure):
    from prometheus_client import REGISTRY
    from vllm.v1.metrics.loggers import PrometheusStatLogger

    config = configure(model={"is_encoder_decoder": True})
    PrometheusStatLogger(config)
    labels = {"model_name": config.model_config.served_model_name, "engine": "0", "state": "off", "cause": "model"}
    assert REGISTRY.get_sample_value("vllm:kvledger_state", labels) == 1
    with refuses("model", naming="require_store"):
        configure(own(require_store=True), model={"is_encoder_decoder": True})
