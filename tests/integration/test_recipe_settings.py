"""The connector settings, variables and configuration file of each published recipe, with only the connector's name changed."""

import importlib

import pytest

from kvledger.errors import ConfigError
from kvledger.local_store.master import end_master, start_master
from kvledger.local_store.ports import free_ports
from kvledger.mooncake import ssd_folder
from kvledger.mooncake.native import MooncakeClient
from kvledger.plugin import NAME
from kvledger.settings.storage import Storage
from kvledger.settings.transfer_config import check_transfer_config, settings_in
from kvledger_conformance.engine import compat
from tests.simulated.published.recipes import STORE_RECIPES
from tests.support.stores import put_bytes

NEED_A_POLICY = [
    "deepseek-prefill",
    "deepseek-prefill-2p1d",
    "vllm-embedded-prefill",
    "vllm-embedded-decode",
    "vllm-standalone-prefill",
    "vllm-standalone-decode",
]
"""These engines load from the store under a MultiConnector, whose default policy ends a request after a failed load."""
MASTER = "127.0.0.1:50051"
"""The tests only parse this address."""


def warnings_of(config, recipe, folder):
    settings = settings_in(config, recipe.environment(folder, MASTER))
    return check_transfer_config(config, "0.36.0", loads=settings.enable_lookup)


@pytest.mark.parametrize("name", [name for name in STORE_RECIPES if name not in NEED_A_POLICY])
def test_only_the_connectors_name_changes(name, tmp_path):
    recipe = STORE_RECIPES[name]
    assert warnings_of(recipe.with_connector(NAME), recipe, tmp_path) == []


@pytest.mark.parametrize("name", NEED_A_POLICY)
def test_one_message_names_the_change_that_vllm_forces(name, tmp_path):
    recipe = STORE_RECIPES[name]
    config = recipe.with_connector(NAME)
    with pytest.raises(ConfigError, match='"kv_load_failure_policy": "recompute" beside "kv_connector": "Multi'):
        warnings_of(config, recipe, tmp_path)
    assert warnings_of(config | {"kv_load_failure_policy": "recompute"}, recipe, tmp_path) == []


@pytest.mark.parametrize("name", STORE_RECIPES)
def test_the_file_means_what_it_means_to_the_in_tree_connector(name, tmp_path):
    in_tree = importlib.import_module(f"{compat.IN_TREE}.worker")
    recipe = STORE_RECIPES[name]
    environment = recipe.environment(tmp_path, MASTER)
    expected = in_tree.MooncakeStoreConfig.from_file(environment["MOONCAKE_CONFIG_PATH"])
    settings = settings_in(recipe.with_connector(NAME), environment)
    for field in ("master_server_address", *recipe.file):
        assert getattr(settings, field) == getattr(expected, field), field


@pytest.fixture
def launcher():
    """A master as NVIDIA/srt-slurm starts it for InferenceX's clusters, and the variables that this launcher adds."""
    [http_port] = free_ports(1)
    master, port, _ = start_master(
        "--enable_http_metadata_server=true",
        "--http_metadata_server_host=127.0.0.1",
        f"--http_metadata_server_port={http_port}",
    )
    yield {
        "MOONCAKE_MASTER": f"127.0.0.1:{port}",
        "MOONCAKE_LOCAL_HOSTNAME": "127.0.0.1",
        "MOONCAKE_TE_META_DATA_SERVER": f"http://127.0.0.1:{http_port}/metadata",
    }
    end_master(master)


@pytest.mark.parametrize("name", ["kimi-gb300", "minimax-prefill-tp4"])
def test_a_rank_gives_its_memory_to_a_master_without_disks(name, launcher, tmp_path, monkeypatch):
    """MiniMax's file has `enable_offload`, but the recipe names no folder. The in-tree connector starts with that file."""
    monkeypatch.setattr(ssd_folder, "MOONCAKE_DEFAULT", str(tmp_path / "absent"))
    recipe = STORE_RECIPES[name]
    on_this_host = {"protocol": "tcp", "device_name": "", "local_buffer_size": "16MB"}
    environment = launcher | recipe.environment(tmp_path, launcher["MOONCAKE_MASTER"], **on_this_host)
    settings = settings_in(recipe.with_connector(NAME), environment)
    client = MooncakeClient.connect(Storage.at_master(settings).client(), segment_bytes=16 << 20, name="rank")
    try:
        assert put_bytes(client, ["key"], b"value") == [0]
    finally:
        client.close(timeout_s=10)
