"""`kvledger serve` finds what its arguments say about the connector, in each way that vLLM knows."""

import json
from pathlib import Path

import pytest

from kvledger.cli.serve import split_arguments
from tests.unit.refusals import refuses

GIVEN = {"kv_connector_extra_config": {"cache_prefix": "a"}}


@pytest.mark.parametrize(
    "arguments",
    [
        ["--kv-transfer-config", json.dumps(GIVEN)],
        [f"--kv-transfer-config={json.dumps(GIVEN)}"],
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
