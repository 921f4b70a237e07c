"""One process decides the settings of an engine; the others obey, whatever their own environment says."""

import dataclasses
import json

import pytest

from kvledger.connector import MooncakeLedgerConnector
from kvledger.errors import ConfigError, UnsupportedError
from kvledger.plugin import NAME, register
from kvledger.settings.loading import load_settings
from kvledger.settings.place import (
    DECIDED,
    HostId,
    Joined,
    check_one_store,
    check_store_is_here,
    decided,
    settings_here,
)
from tests.unit.refusals import refuses

SOMEWHERE_ELSE = {"host": "node2", "network": "another"}
OTHER_VARIABLES = {"MOONCAKE_MASTER": "10.9.9.9:50051", "KVLEDGER_CACHE_PREFIX": "mine", "KVLEDGER_NO_SUCH_THING": "1"}


@pytest.mark.parametrize("own", [{}, OTHER_VARIABLES])
def test_a_rank_has_the_settings_of_the_first_process_whatever_its_own_environment(own):
    environ = {"MOONCAKE_MASTER": "10.0.0.5:50051", "KVLEDGER_SAVE_DECODE_CACHE": "1"}

    extra = json.loads(json.dumps(decided({"tenant_id": "blue"}, environ)))  # it crosses process boundaries

    first = load_settings({"tenant_id": "blue"}, environ)
    assert settings_here(extra, own) == first
    assert settings_here(extra, own).sources == first.sources
    extra[DECIDED]["process"] = "another"
    assert decided(extra, own) == extra, "what was decided stays when vLLM asks again in a rank"


@pytest.mark.parametrize("given", [{}, {"read_only_calls": ("a", "b.c")}])
def test_a_rank_gets_the_list_of_calls(given):
    environ = {"KVLEDGER_READ_ONLY_CALLS": "a,b.c", "KVLEDGER_READ_WEIGHTS": "false"}

    settings = settings_here(json.loads(json.dumps(decided(given, environ))), {})

    assert (settings.read_only_calls, settings.read_weights) == (("a", "b.c"), False)


def test_a_rank_does_not_need_the_file_that_verls_key_names(tmp_path):
    file = tmp_path / "mooncake.json"
    file.write_text('{"master_server_address": "10.0.0.5:50051"}')
    extra = json.loads(json.dumps(decided({"mooncake_config_path": str(file)}, {})))

    file.unlink()

    assert settings_here(extra, {}).master_server_address == "10.0.0.5:50051"


def decide(extra):
    """vLLM's hook, in the process that starts an engine."""
    MooncakeLedgerConnector.requires_piecewise_for_cudagraph(extra)


@pytest.mark.parametrize("asked_again", [True, False], ids=["with CUDA graphs", "eager"])
def test_a_configuration_that_is_changed_for_a_second_engine_counts(asked_again):
    extra = {"master_server_address": "127.0.0.1:1", "weights_version": "v1", "cache_prefix": "first"}
    decide(extra)
    extra["weights_version"] = "v2"
    del extra["cache_prefix"]
    if asked_again:
        decide(extra)
    settings = settings_here(extra, {})
    assert (settings.weights_version, settings.cache_prefix) == ("v2", "")
    extra["no_such"] = 1
    with refuses("no_such"):
        settings_here(extra, {})


def test_an_environment_that_is_changed_for_a_second_engine_counts(monkeypatch):
    extra = {}
    for master in ("127.0.0.1:1", "127.0.0.1:2", "redis://:secret@127.0.0.1:3"):
        monkeypatch.setenv("MOONCAKE_MASTER", master)
        decide(extra)
        assert settings_here(extra, {"MOONCAKE_MASTER": master}).master_server_address == master


def test_each_host_has_its_own_address():
    extra = decided({}, {"MOONCAKE_MASTER": "10.0.0.5:50051", "MOONCAKE_LOCAL_HOSTNAME": "10.0.0.1"})
    assert settings_here(extra, {}).local_hostname == "10.0.0.1"

    extra[DECIDED]["place"] = SOMEWHERE_ELSE

    assert settings_here(extra, {}).local_hostname is None
    assert settings_here(extra, {"MOONCAKE_LOCAL_HOSTNAME": "10.0.0.2"}).local_hostname == "10.0.0.2"


def test_an_engine_on_two_hosts_needs_a_master():
    extra = decided({}, {})
    check_store_is_here(extra, settings_here(extra, {}))

    extra[DECIDED]["place"] = SOMEWHERE_ELSE

    with pytest.raises(UnsupportedError, match="MOONCAKE_MASTER"):
        check_store_is_here(extra, settings_here(extra, {}))


@pytest.fixture
def configure_as_on_a_gpu(monkeypatch):
    """Builds vLLM's own configuration. vLLM asks the connector early only with CUDA graphs, so this CPU claims them."""
    from vllm.config import CompilationConfig, KVTransferConfig, ParallelConfig, VllmConfig
    from vllm.platforms import current_platform

    monkeypatch.setattr(type(current_platform), "support_static_graph_mode", classmethod(lambda _: True))
    monkeypatch.setattr(type(current_platform), "check_and_update_config", classmethod(lambda *_: None))
    monkeypatch.setattr("kvledger.connector.share_vllm_logging", lambda: None)  # the other tests keep their logging
    register()

    def configure(extra, **parallel):
        return VllmConfig(
            parallel_config=ParallelConfig(distributed_executor_backend="mp", **parallel),
            compilation_config=CompilationConfig(cudagraph_mode="FULL_DECODE_ONLY"),
            kv_transfer_config=KVTransferConfig(kv_connector=NAME, kv_role="kv_both", kv_connector_extra_config=extra),
        )

    return configure


TWO_NODES = {"tensor_parallel_size": 2, "nnodes": 2, "master_addr": "192.0.2.1"}


@pytest.mark.vllm_interface
def test_plain_vllm_warns_of_two_hosts_without_a_master_while_it_reads_its_arguments(
    configure_as_on_a_gpu, caplog, tmp_path
):
    configure_as_on_a_gpu({"master_server_address": "127.0.0.1:1"}, **TWO_NODES)
    assert "MOONCAKE_MASTER" not in caplog.text
    configure_as_on_a_gpu({"embedded_dir": str(tmp_path)}, **TWO_NODES)
    assert "MOONCAKE_MASTER" in caplog.text


def test_plain_vllm_warns_of_data_parallel_engines_on_other_hosts(configure_as_on_a_gpu, caplog, tmp_path):
    engines = {"data_parallel_size": 2, "data_parallel_size_local": 1, "data_parallel_master_ip": "192.0.2.1"}
    configure_as_on_a_gpu({"embedded_dir": str(tmp_path)}, **engines)
    assert "MOONCAKE_MASTER" in caplog.text


def test_only_the_first_process_judges_the_hosts(configure_as_on_a_gpu, caplog, tmp_path):
    """vLLM tells each data parallel engine of a dense model that it is alone, and leaves `nnodes` as it was."""
    extra = decided({"embedded_dir": str(tmp_path)}, {})
    extra[DECIDED]["process"] = "another"
    configure_as_on_a_gpu(extra, **TWO_NODES)
    assert "MOONCAKE_MASTER" not in caplog.text


def test_a_password_stays_in_the_environment():
    assert decided({}, {"MOONCAKE_MASTER": "redis://:secret@10.0.0.5:6379"}) == {}


def test_a_wrong_setting_is_refused_by_the_process_that_decides():
    with refuses("cache_prefx"):
        decided({"cache_prefx": "blue"}, {})


def test_a_sandbox_that_hides_the_boot_id_has_a_place(monkeypatch, tmp_path):
    monkeypatch.setattr("kvledger.settings.place.Path", lambda _: tmp_path / "hidden")
    assert HostId.here().network == HostId.here().host
    assert settings_here(decided({}, {}), {}).uses_local_store


HERE = HostId("node1", "one")
MASTER = Joined("10.0.0.5:50051", is_local=False, place=HERE)
EMBEDDED = Joined("127.0.0.1:4711", is_local=True, place=HERE)


@pytest.mark.parametrize(
    ("own", "rank", "advice"),
    [
        (MASTER, EMBEDDED, "MOONCAKE_MASTER"),
        (EMBEDDED, MASTER, "MOONCAKE_MASTER"),
        (EMBEDDED, dataclasses.replace(EMBEDDED, master="127.0.0.1:4712"), "embedded_dir"),
        (EMBEDDED, dataclasses.replace(EMBEDDED, place=HostId("node2", "another")), "start a Mooncake master"),
    ],
)
def test_a_rank_in_another_store_is_refused(own, rank, advice):
    with pytest.raises(ConfigError, match=f"master_server_address.*{advice}") as caught:
        check_one_store(own, [own, rank])
    # Without a master, no setting is wrong. The engine then serves without the store.
    assert isinstance(caught.value, UnsupportedError) == (advice == "start a Mooncake master")


def test_two_names_of_a_master_are_reported_and_not_refused(caplog):
    check_one_store(MASTER, [MASTER])
    assert not caplog.records

    check_one_store(MASTER, [dataclasses.replace(MASTER, master="store.example:50051")])

    assert len(caplog.records) == 1
