"""What vLLM's own `create_engine_config` refuses for kvledger. `LLM` and `vllm serve` call it before they start an engine."""

import json
from unittest import mock

import pytest
from vllm.config import KVTransferConfig
from vllm.engine.arg_utils import EngineArgs

from kvledger import plugin
from kvledger.errors import SetupError
from kvledger_conformance.engine.compat import TINY_MODEL
from tests.support.releases import until
from tests.unit.refusals import refuses

OWN = {"kv_connector": plugin.NAME, "kv_role": "kv_both"}
MASTER = {"master_server_address": "127.0.0.1:1"}
MLA = {"model_type": "deepseek_v2", "kv_lora_rank": 32, "qk_rope_head_dim": 16}
"""vLLM decides on MLA by these fields. The architecture stays, so no further model class is imported."""


def own(**settings):
    return OWN | {"kv_connector_extra_config": settings}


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
        (own(protocol="efa", **MASTER), "protocol"),
        (under_multi_connector(OWN), "kv_load_failure_policy"),
        (under_multi_connector(own(cache_prefx="a"), kv_load_failure_policy="recompute"), "cache_prefx"),
        (own(cache_prefx="a") | {"kv_connector_module_path": "kvledger.connector"}, "cache_prefx"),
    ],
)
def test_a_wrong_setting_is_refused_without_cuda_graphs_too(configure, transfer, field):
    with refuses(field):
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


def test_the_front_end_exports_the_state_of_an_encoder_decoder_model(configure):
    from prometheus_client import REGISTRY
    from vllm.v1.metrics.loggers import PrometheusStatLogger

    config = configure(model={"is_encoder_decoder": True})
    PrometheusStatLogger(config)
    labels = {"model_name": config.model_config.served_model_name, "engine": "0", "state": "off", "cause": "model"}
    assert REGISTRY.get_sample_value("vllm:kvledger_state", labels) == 1
    with refuses("model", naming="require_store"):
        configure(own(require_store=True), model={"is_encoder_decoder": True})
