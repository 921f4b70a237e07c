"""`kvledger verify` keeps what decides the KV, and changes what would collide with a running server or hide a hit."""

import contextlib
import importlib
import json
from types import SimpleNamespace

import pytest
import torch
from typer.testing import CliRunner

from kvledger.cli import serve
from kvledger.cli.app import app
from kvledger.cli.verify.ranks import Extension
from kvledger.cli.verify.server import adjust
from kvledger.cli.verify.stopping import NotChecked
from kvledger.cli.verify.store import config_for_check, own_folder
from kvledger.plugin import NAME
from kvledger.settings.place import decided, settings_here
from kvledger.settings.transfer_config import settings_in

PRODUCTION = {
    "MOONCAKE_MASTER": "alpha:50051",
    "KVLEDGER_MODE": "standalone-store",
    "KVLEDGER_PROTOCOL": "rdma",
    "KVLEDGER_COMPRESSION": "zstd",
    "KVLEDGER_CACHE_PREFIX": "production",
    "KVLEDGER_MIN_LOAD_TOKENS": "4096",
}


def settings_of_check(environ, folder, config=None, *, private=False):
    return settings_in(config_for_check(config or {"kv_connector": NAME}, environ, folder, private=private), environ)


@pytest.mark.parametrize(
    ("environ", "extra"),
    [({}, {}), ({"KVLEDGER_WRITE_POLICY": "write_back"}, {}), ({}, {"write_policy": "write_back"})],
)
def test_the_check_writes_through_and_says_so_if_that_is_a_change(tmp_path, capsys, environ, extra):
    settings = settings_of_check(environ, tmp_path, {"kv_connector": NAME, "kv_connector_extra_config": extra})
    assert settings.write_policy == "write_through"
    assert ("write_through" in capsys.readouterr().err) == bool(environ or extra)


def test_a_master_and_its_transport_are_used_under_a_new_prefix(tmp_path):
    first, second = (settings_of_check(PRODUCTION, tmp_path) for _ in range(2))
    assert (first.master_server_address, first.protocol, first.compression) == ("alpha:50051", "rdma", "zstd")
    assert len({first.cache_prefix, second.cache_prefix, "production"}) == 3
    assert first.min_load_tokens == 0


@pytest.mark.parametrize(
    ("environ", "private"),
    [(PRODUCTION, True), ({"KVLEDGER_DISK_DIR": "/data", "KVLEDGER_COMPRESSION": "zstd"}, False)],
)
def test_a_temporary_store_shares_neither_folder_nor_disk_with_production(tmp_path, environ, private):
    settings = settings_of_check(environ, tmp_path, private=private)
    assert (settings.uses_local_store, settings.compression) == (True, "zstd")
    assert settings.disk_dir != "/data"
    assert settings.embedded_dir.startswith(str(tmp_path))
    assert settings.global_segment_size > 0


def test_the_engine_of_a_check_with_a_master_has_its_own_subfolder_and_the_same_transfers(tmp_path):
    environ = PRODUCTION | {"KVLEDGER_DISK_DIR": "/data", "KVLEDGER_TRANSFER_MODE": "direct"}
    extra = config_for_check({"kv_connector": NAME}, environ, tmp_path, private=False)["kv_connector_extra_config"]
    settings = settings_here(decided(extra, environ), environ)
    assert (settings.disk_dir, settings.asks_for_direct) == (f"/data/{settings.cache_prefix}", False)


def test_the_subfolder_goes_after_an_error_and_the_users_files_stay(tmp_path):
    (tmp_path / "theirs").touch()
    for disk_dir in (tmp_path, tmp_path / "new" / "disk"):
        with contextlib.suppress(NotChecked), own_folder(str(disk_dir / "ours")):
            (disk_dir / "ours" / "files").mkdir(parents=True)
            raise NotChecked("the engine ended")
    assert [path.name for path in tmp_path.iterdir()] == ["theirs"]


def test_other_connectors_are_left_out_and_a_consumer_also_saves(tmp_path):
    own = {"kv_connector": NAME, "kv_role": "kv_consumer", "kv_connector_extra_config": {"compression": "zstd"}}
    children = [{"kv_connector": "NixlConnector"}, own]
    outer = {"kv_connector": "MultiConnector", "kv_connector_extra_config": {"connectors": children}}
    config = config_for_check(outer, {}, tmp_path, private=False)
    assert (config["kv_connector"], config["kv_role"]) == (NAME, "kv_both")
    assert settings_in(config, {}).compression == "zstd"


@pytest.fixture(scope="module")
def parse():
    """vLLM's own parser of `vllm serve`."""
    server = importlib.import_module(serve.SERVER)
    [command] = server.cmd_init()
    parser = command.subparser_init(server.FlexibleArgumentParser(prog="vllm").add_subparsers())

    def parsed(arguments):
        extra = decided(
            {"master_server_address": "alpha:50051", "cache_prefix": "random", "disk_dir": "/data/random"}, {}
        )
        config = {"kv_connector": NAME, "kv_role": "kv_both", "kv_connector_extra_config": extra}
        return parser.parse_args(["model", *arguments.split(), serve.OPTION, json.dumps(config)])

    return parsed


@pytest.mark.vllm_interface
def test_the_front_end_is_private_and_the_engine_is_the_users(parse, tmp_path):
    (tmp_path / "a.yaml").write_text("host: 0.0.0.0\nuds: /run/vllm.sock\nssl-keyfile: key.pem\nblock-size: 64\n")
    events = '--kv-events-config {"enable_kv_cache_events":true}'
    options = parse(f"--config {tmp_path}/a.yaml --port 8000 --api_key a b -tp 2 -dp 4 --disable-log-stats {events}")
    known = set(vars(options))

    role = adjust(options, 4711)

    assert set(vars(options)) == known, "vLLM would ignore an option that it has renamed"
    assert (options.host, options.port, options.api_server_count) == ("127.0.0.1", 4711, 1)
    assert [options.uds, options.ssl_keyfile, options.api_key, options.kv_events_config] == [None] * 4
    assert (options.block_size, options.tensor_parallel_size, options.disable_log_stats) == (64, 2, False)
    assert (role.engines, role.headless, role.cache_prefix) == (4, False, "random")


@pytest.mark.parametrize(
    ("both", "second"),
    [("-tp 2 --nnodes 2 --master-addr", "--node-rank 1"), ("-dp 2 -dpl 1 -dpa", "--data-parallel-start-rank 1")],
)
def test_all_hosts_of_one_server_agree_on_a_prefix_and_a_subfolder(parse, both, second):
    hosts = [parse(f"{both} alpha"), parse(f"{both} alpha {second} --headless"), parse(f"{both} gamma")]
    roles = [adjust(options, 4711) for options in hosts]
    used = [settings_here(options.kv_transfer_config.kv_connector_extra_config, {}).cache_prefix for options in hosts]
    assert used == [role.cache_prefix for role in roles]
    assert used[0] == used[1] != used[2]
    assert [role.disk_dir for role in roles] == [f"/data/{prefix}" for prefix in used]
    assert (roles[1].headless, hosts[1].api_server_count) == (True, 0)


@pytest.mark.parametrize("arguments", ["-dp 2 --data-parallel-rank 0", "-dp 4 -dpl 2 --data-parallel-hybrid-lb"])
def test_an_external_load_balancer_is_refused_with_advice(parse, arguments):
    with pytest.raises(SystemExit, match="--headless"):
        adjust(parse(arguments), 4711)


def test_an_engine_without_the_local_prefix_cache_is_refused_with_advice(parse):
    with pytest.raises(SystemExit, match="without --no-enable-prefix-caching"):
        adjust(parse("--no-enable-prefix-caching"), 4711)


def test_a_rank_erases_kv_and_states():
    with torch.inference_mode():
        kv, states = torch.ones(4, 8).to(torch.float8_e4m3fn), [torch.ones(4, 2), torch.ones(4, 6)[:, ::2]]
    worker = SimpleNamespace(model_runner=SimpleNamespace(kv_caches=[kv, states]), device=torch.device("cpu"))
    Extension.kvledger_erase(worker)
    assert [bool(tensor.float().any()) for tensor in (kv, *states)] == [False] * 3


@pytest.mark.parametrize(("arguments", "code"), [(["--help"], 0), (["-h"], 0), (["model", "--help"], 0), ([], 2)])
def test_help_and_a_missing_model_start_nothing(arguments, code):
    result = CliRunner().invoke(app, ["verify", *arguments])
    assert (result.exit_code, "Usage" in result.output) == (code, True)


def test_a_wrong_setting_is_not_checked_and_named_in_json():
    result = CliRunner().invoke(app, ["verify", "model", "-tp", "2", "--json"], env={"KVLEDGER_CACHE_PREFX": "a"})
    report = json.loads(result.stdout)
    assert (result.exit_code, report["verdict"], report["log"]) == (3, "not checked", None)
    assert "cache_prefix" in report["reason"]
