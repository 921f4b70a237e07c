"""`kvledger serve` finds what its arguments say about the connector, in each way that vLLM knows."""

import importlib
import json
import os
import sys
from pathlib import Path

import pytest
from vllm import AsyncEngineArgs

from kvledger.cli import serve
from kvledger.cli.serve import split_arguments
from kvledger.plugin import NAME
from tests.unit.refusals import refuses

GIVEN = {"kv_connector_extra_config": {"cache_prefix": "a"}}


@pytest.mark.parametrize(
    "arguments",
    [
        ["--kv-transfer-config", json.dumps(GIVEN)],
        [f"--kv-transfer-config={json.dumps(GIVEN)}"],
        ["--kv-transfer", json.dumps(GIVEN)],
        ["--kv_transfer_config", json.dumps(GIVEN)],
        ["--kv-transfer-config.kv_connector_extra_config.cache_prefix", "a"],
        ["--kv-transfer-config.kv_connector_extra_config.cache_prefix=a"],
    ],
)
def test_the_configuration_is_taken_out_of_the_arguments(arguments: list[str]) -> None:
    assert split_arguments(["model", *arguments, "-tp", "2"]) == (GIVEN, ["model", "-tp", "2"])


def test_single_values_complete_a_whole_configuration() -> None:
    parts = ["--kv-transfer-config.kv_connector_extra_config.staging_bytes", "64"]
    config, _ = split_arguments([*parts, "--kv-transfer-config", json.dumps(GIVEN)])
    assert config == {"kv_connector_extra_config": {"cache_prefix": "a", "staging_bytes": 64}}


@pytest.mark.parametrize(
    "text", ["kv-transfer-config:\n  kv_role: kv_producer\n", 'kv_transfer_config: \'{"kv_role": "kv_producer"}\'']
)
def test_a_file_of_arguments_is_read_and_stays_an_argument(tmp_path: Path, text: str) -> None:
    file = tmp_path / "arguments.yaml"
    file.write_text(f"port: 8001\n{text}")
    assert split_arguments(["--config", str(file)]) == ({"kv_role": "kv_producer"}, ["--config", str(file)])
    asked = ["--config", str(file), "--kv-transfer-config", json.dumps(GIVEN)]
    assert split_arguments(asked)[0] == GIVEN, "as in vLLM, arguments win over the file"


@pytest.mark.parametrize(
    ("arguments", "field"),
    [(["--kv-transfer-config", "{'a': 1}"], "--kv-transfer-config"), (["--config", "/nowhere.yaml"], "--config")],
)
def test_what_cannot_be_read_is_named(arguments: list[str], field: str) -> None:
    with refuses(field, arguments[1]):
        split_arguments(arguments)


@pytest.mark.parametrize(("name", "text"), [("a.json", "port: 1"), ("a.yaml", ""), ("a.yaml", "- port")])
def test_a_file_that_vllm_would_fail_on_is_named(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    with refuses("--config", str(tmp_path / name)):
        split_arguments(["--config", str(tmp_path / name)])


def file_with(tmp_path: Path, line: str, *, dotted: bool) -> list[str]:
    start = (
        "kv-transfer-config.kv_connector_extra_config."
        if dotted
        else "kv-transfer-config:\n kv_connector_extra_config:\n  "
    )
    (tmp_path / "a.yaml").write_text(f"seed: 010\n{start}{line}\n")
    return ["--config", str(tmp_path / "a.yaml")]


@pytest.mark.parametrize("dotted", [False, True])
@pytest.mark.parametrize(
    ("name", "typed"),
    [
        *(
            ("weights_version", typed)
            for typed in ("0100", "0x10", "1_0", "+1", "1:30", "1.10", "2026-12-24T10:00:00Z")
        ),
        ("cache_prefix", "007"),
        ("load_timeout_s", "060"),
        ("load_timeout_s", "1:30"),
    ],
)
def test_a_value_that_yaml_has_changed_is_refused(tmp_path: Path, name: str, typed: str, dotted: bool) -> None:
    with refuses(name, typed):
        split_arguments(file_with(tmp_path, f"{name}: {typed}", dotted=dotted))


@pytest.mark.parametrize("dotted", [False, True])
@pytest.mark.parametrize(
    ("name", "typed", "read"),
    [
        ("weights_version", '"0100"', "0100"),
        ("weights_version", "100", 100),
        ("weights_version", "2026-12-24", "2026-12-24"),
        ("staging_bytes", "1_000_000", 1_000_000),
        ("load_timeout_s", "0.50", 0.5),
        ("load_timeout_s", "05", 5),
    ],
)
def test_a_value_with_one_meaning_is_read(tmp_path: Path, name: str, typed: str, read: object, dotted: bool) -> None:
    given, _ = split_arguments(file_with(tmp_path, f"{name}: {typed}", dotted=dotted))
    assert given == {"kv_connector_extra_config": {name: read}}


@pytest.fixture
def served(tmp_path, monkeypatch):
    """Runs both programs on a tiny model's configuration. Returns the options with which vLLM's sub-command would start."""
    shape = {"hidden_size": 64, "num_attention_heads": 2, "num_hidden_layers": 1, "max_position_embeddings": 128}
    (tmp_path / "config.json").write_text(
        json.dumps({"model_type": "llama", "architectures": ["LlamaForCausalLM"], **shape})
    )
    started: list[object] = []
    server = importlib.import_module(serve.SERVER)
    monkeypatch.setattr(
        server.FlexibleArgumentParser, "load_config_file", server.FlexibleArgumentParser.load_config_file
    )
    monkeypatch.setattr(server.ServeSubcommand, "cmd", staticmethod(started.append))
    monkeypatch.setattr("vllm.logger.configure_logging_from_args", lambda _: None)  # the other tests keep their logging
    monkeypatch.setattr(os, "environ", os.environ.copy())
    monkeypatch.setattr(sys, "argv", sys.argv)

    def run(*arguments: str):
        given, others = split_arguments([str(tmp_path), *arguments])
        serve.run_server([*others, serve.OPTION, json.dumps({"kv_connector": NAME, "kv_role": "kv_both", **given})])
        return started[0]

    return run


@pytest.mark.vllm_interface
def test_vllms_sub_command_gets_what_a_file_with_dotted_keys_says(served, tmp_path):
    start = "kv-transfer-config.kv_connector_extra_config"
    (tmp_path / "a.yaml").write_text(f"{start}.cache_prefix: a\n{start}.save_decode_cache: true\nport: 8001\n")
    options = served(f"--config={tmp_path}/a.yaml", "--api-server-count=2")
    assert (options.port, options.api_server_count, options.kv_transfer_config.kv_connector) == (8001, 2, NAME)
    assert options.kv_transfer_config.kv_connector_extra_config == {"cache_prefix": "a", "save_decode_cache": True}


@pytest.mark.parametrize(
    ("argument", "said"), [("--kv-offloading-size=1", "MultiConnector"), ("--max-model-len=32k", "max_model_len")]
)
def test_an_argument_that_cannot_work_is_refused_with_its_own_cause(served, capsys, monkeypatch, argument, said):
    def begin_as_the_server_does(options):
        options.model = options.model_tag
        AsyncEngineArgs.from_cli_args(options).create_engine_config()

    command = importlib.import_module(serve.SERVER).ServeSubcommand
    monkeypatch.setattr(command, "cmd", staticmethod(begin_as_the_server_does))
    monkeypatch.delenv("VLLM_ALLOW_LONG_MAX_MODEL_LEN", raising=False)  # the benchmarks set it when they are imported
    with pytest.raises(SystemExit):
        served(argument)
    [line] = [line for line in capsys.readouterr().err.splitlines() if line.startswith("wrong")]
    assert said in line
    assert "name a directory" not in line


def test_a_hash_function_with_a_random_seed_is_told_and_allowed(served, capsys):
    os.environ.pop("PYTHONHASHSEED", None)
    served("--prefix-caching-hash-algo=xxhash")
    assert "random seed" in capsys.readouterr().err


ALPHA = "192.0.2.1"  # an address for documentation; nothing connects to it
SET = f"{serve.OPTION}.kv_connector_extra_config"


def lines_of(capsys, word):
    return [line for line in capsys.readouterr().err.splitlines() if line.startswith(word)]


@pytest.mark.vllm_interface
@pytest.mark.parametrize(
    "arguments",
    [
        f"-tp 2 --nnodes 2 --master-addr {ALPHA}",
        f"-pp 2 -n 2 -r 1 --headless --master_addr={ALPHA}",
        f"-tp 2 -dp 2 --nnod=4 --master-addr {ALPHA}",
        "--config FILE",
    ],
)
def test_an_engine_on_several_hosts_without_a_master_gets_a_warning(served, capsys, tmp_path, arguments):
    (tmp_path / "a.yaml").write_text(f"tensor-parallel-size: 2\nnnodes: 2\nmaster-addr: {ALPHA}\n")
    served(*arguments.replace("FILE", f"{tmp_path}/a.yaml").split())
    [line] = lines_of(capsys, "warn")
    assert "serves without the store" in line
    assert "MOONCAKE_MASTER" in line
    assert "docs/guides/hosts.md" in line


@pytest.mark.vllm_interface
@pytest.mark.parametrize(
    "arguments",
    [
        f"-dp 2 --data-parallel-size-local 1 --data-parallel-address {ALPHA}",
        f"-dp 2 -dpl 1 -dpa {ALPHA} --headless --data-parallel-start-rank 1",
        f"-dp 2 -dpl 0 -dpa {ALPHA}",
        f"-dp 2 --data-parallel-rank 1 -dpa {ALPHA}",
        f"-dp 4 -tp 2 --nnodes 2 --master-addr {ALPHA}",
        "-tp 2 --distributed-executor-backend ray",
        "-dp 2 --data-parallel-backend ray",
    ],
)
def test_hosts_that_may_work_without_a_master_get_a_warning(served, capsys, arguments):
    served(*arguments.split())
    [line] = lines_of(capsys, "warn")
    assert "MOONCAKE_MASTER" in line


@pytest.mark.parametrize(
    "arguments",
    [
        "-dp 2 -tp 2",
        "-tp 2 --nnodes 2",
        "-dp 2 -dpl 1 -dpa localhost",
        f"-tp 2 --nnodes 2 --master-addr {ALPHA} {SET}.master_server_address 127.0.0.1:1 {SET}.mode standalone-store",
    ],
)
def test_one_host_or_a_master_needs_no_warning(served, capsys, arguments):
    served(*arguments.split())
    assert not lines_of(capsys, "warn")
