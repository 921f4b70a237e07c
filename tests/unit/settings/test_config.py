"""Settings: sources and their order, strictness, and errors that name field, value, source and remedy."""

import dataclasses
import json
import pickle
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import vllm.distributed
from mooncake import mooncake_config

from kvledger.errors import ConfigError
from kvledger.settings import loading
from kvledger.settings.config import SPECS, Settings
from kvledger.settings.loading import load_settings
from kvledger.settings.storage import Storage

GIB = 1024**3
VLLM = Path(vllm.distributed.__file__).parent
IN_TREE_OPTION = re.compile(r"""config(?:\.get\(\s*|\[)["'](\w+)["']""")
MASTER = {"master_server_address": "10.0.0.7:50051"}


def settings_file(tmp_path: Path, content: object) -> dict[str, str]:
    path = tmp_path / "mooncake.json"
    path.write_bytes(content if isinstance(content, bytes) else json.dumps(content).encode())
    return {"MOONCAKE_CONFIG_PATH": str(path)}


def refused(extra: Mapping[str, Any], environ: Mapping[str, str] | None = None) -> ConfigError:
    with pytest.raises(ConfigError) as caught:
        load_settings(extra, environ or {})
    assert caught.value.source is not None
    return caught.value


def test_no_configuration_is_the_embedded_store() -> None:
    settings = load_settings({}, {})
    assert settings.uses_local_store
    assert (settings.protocol, settings.asks_for_direct) == ("tcp", False)
    assert (settings.global_segment_size, settings.rank_segment_bytes) == (4 * GIB, 0)
    assert (settings.lookup_async, settings.enable_lookup) == (True, True)
    assert not settings.save_decode_cache
    assert settings.embedded_linger_s >= 1800, "a restart that takes half an hour finds the store"


def test_every_setting_has_a_meaning_and_a_default_that_its_own_parser_accepts() -> None:
    for name, spec in SPECS.items():
        assert spec.meaning, name
        default = spec.default
        again = load_settings({name: default}, {})
        assert getattr(again, name) == getattr(load_settings({}, {}), name)


def test_later_sources_win_and_are_remembered(tmp_path: Path) -> None:
    environ = settings_file(
        tmp_path, {**MASTER, "protocol": "rdma", "device_name": "a", "cache_prefix": "f", "tenant_id": "t"}
    )
    environ |= {"MOONCAKE_DEVICE": "b", "KVLEDGER_DEVICE_NAME": "c"}
    environ |= {"MOONCAKE_MASTER": "h:1", "KVLEDGER_TENANT_ID": "e"}
    settings = load_settings({"tenant_id": "x"}, environ)
    file = f"file {environ['MOONCAKE_CONFIG_PATH']}"
    assert {name: (getattr(settings, name), source) for name, source in settings.sources.items()} == {
        "protocol": ("rdma", file),
        "cache_prefix": ("f", file),
        "device_name": ("c", "environment variable KVLEDGER_DEVICE_NAME"),
        "master_server_address": ("h:1", "environment variable MOONCAKE_MASTER"),
        "tenant_id": ("x", "kv_connector_extra_config"),
    }
    lines = settings.describe()
    assert "tenant_id = 'x' (kv_connector_extra_config)" in lines
    assert "lookup_async = True (default)" in lines
    assert "transfer_mode = 'auto' (default)" in lines


def test_every_setting_can_come_from_the_environment() -> None:
    values = {bool: "0", int: "1GiB", float: "0.5", str: "x", tuple: "x", type(None): ""}
    special = {"protocol": "tcp", "mode": "embedded", "metadata_server": "P2PHANDSHAKE", "transfer_mode": "staged"}
    special |= {"master_server_address": "h:1", "max_batch_bytes": "1MB", "staging_bytes": "1MB"}
    special |= {"weights_digest": "sampled", "integrity": "crc32c", "share_tp": "on", "master_http": "off"}
    special |= {"compression": "zstd", "secret_file": "/run/secret", "metrics_address": "h:2"}
    special |= {"write_policy": "write_back"}
    for name, spec in SPECS.items():
        default = spec.default
        text = special.get(name, values[type(default)])
        if isinstance(default, int) and not isinstance(default, bool) and "bytes" not in name and "size" not in name:
            text = "7"
        environ = {"KVLEDGER_MAX_BATCH_BYTES": "1MB", f"KVLEDGER_{name.upper()}": text}
        assert load_settings({}, environ).sources[name].startswith(("environment", "auto"))


@pytest.mark.parametrize(("variable", "field"), list(loading.MOONCAKE_VARIABLES.items()))
def test_mooncakes_own_variables_are_known(variable: str, field: str) -> None:
    special = {"protocol": "tcp", "global_segment_size": "1GB", "metadata_server": "http://m:8080/metadata"}
    text = special.get(field, "host:12")
    settings = load_settings(MASTER, {variable: text})
    if field != "master_server_address":
        assert settings.sources[field] == f"environment variable {variable}"


SIZES: dict[object, int] = {"80GB": 80 * GIB, "4GiB": 4 * GIB, "512MB": GIB // 2, "1TB": 1024 * GIB}
SIZES |= {"1.5 gib": GIB * 3 // 2, "4096": 4096, "7b": 7, "2k": 2048, 4096: 4096, "1.7GB": int(1.7 * GIB)}
SIZES |= {"4Gi": 4 * GIB, 1073741824.0: GIB, "1073741824.0": GIB, "1.073741824e+09": GIB, 1e9: 10**9}


NO_SIZES = [-1, "-1", "-4GB", True, 1.5, [], {}, "GB", "4 GX", "4PB", "0.3b", "1e999", "nan", float("nan"), "0x10"]
ADDRESSES = ["10.0.0.7:50051", "[::1]:50051", "master.store_1:65535"]
NO_ADDRESSES = ["host", "host:", ":1", "host:0", "host:65536", "host:1:2", "h ost:1", 50051, "h:1,g:2", "h:٣"]
LOCATORS = ["etcd://a:2379", "etcd://a:2379;[::1]:2379", "k8s://default/mooncake", "redis://:secret@h:6379/0"]
NO_LOCATORS = ["etcd://", "etcd://a", "etcd://a:2379;", "etcd://a:2379;b", "k8s://", "redis://a b:1", "consul://a:1"]
METADATA_SERVERS = ["http://10.0.0.7:8080/metadata", "etcd://a:2379;b:2379", "10.0.0.7:2379"]
REFUSED: dict[str, list[object]] = {
    "global_segment_size": [*NO_SIZES, "4GB4", "９GB", 0, "0", "0GB", 1 << 60, "9" * 40],
    "load_timeout_s": [-1, 0, float("nan"), float("inf"), -float("inf"), "soon", "nan", True, [], 10**400],
    "max_store_attempts": [0, -3, 1.5, "3.5", "three", "inf", True],
    "max_pinned_fraction": [0, 1.01],
    "max_pinned_blocks": [0],
    "min_load_tokens": [-1],
    "mode": [7, True],
    "tenant_id": [[]],
    "save_decode_cache": ["2", 2, "None", "maybe", []],
    "cache_prefix": [True, ["a"]],
    "integrity": ["md5"],
    "read_only_calls": [True, "true", 7, [7], [""], [["a"]], {"a": 1}, "a b", '["a"', "a()", "a.*", "a.<lambda>"],
    "master_server_address": [*NO_ADDRESSES, *NO_LOCATORS, "http://h:1"],
    "staging_bytes": ["1MB"],  # less than a batch
}


@pytest.mark.parametrize(("field", "value"), [(field, value) for field, values in REFUSED.items() for value in values])
def test_values_that_are_refused(field: str, value: object) -> None:
    error = refused({field: value})
    assert error.field == field
    assert "unknown setting" not in error.remedy


@pytest.mark.parametrize(
    ("field", "value", "meant"),
    [
        ("cache_prefix", 20261224, "20261224"),
        ("weights_version", 7, "7"),
        ("tenant_id", 3, "3"),
        ("max_pinned_blocks", "64", 64),
        ("max_pinned_blocks", 64.0, 64),
        ("lookup_wait_s", "0.5", 0.5),
        ("protocol", "TCP", "tcp"),
        ("metadata_server", "p2phandshake", "P2PHANDSHAKE"),
        ("share_tp", False, "off"),  # what YAML makes of off
        ("share_tp", "yes", "on"),
        ("integrity", False, "off"),
        ("master_server_address", "", None),
        *(("master_server_address", address, address) for address in ADDRESSES + LOCATORS),
        *(("global_segment_size", text, size) for text, size in SIZES.items()),
        *((field, 0, 0) for field in ("min_load_tokens", "lookup_wait_s", "embedded_linger_s")),
        *(("tenant_id", empty, "default") for empty in ("", "  ")),
        *(("save_decode_cache", yes, True) for yes in (True, "True", "true", " YES ", "on", "1", 1)),
        *(("lookup_async", no, False) for no in (False, "False", "no", "Off", "0", 0)),
    ],
)
def test_values_are_taken_as_flags_charts_and_shells_hand_them_over(field: str, value: object, meant: object) -> None:
    assert getattr(load_settings({field: value}, {}), field) == meant
    assert getattr(load_settings({}, {f"KVLEDGER_{field.upper()}": str(value)}), field) == meant


CALLS = ("is_alive", "trainer.main.<locals>.probe")


@pytest.mark.parametrize("given", [CALLS, list(CALLS), json.dumps(CALLS), ",".join(CALLS), " , ".join(CALLS) + ","])
def test_calls_are_a_list_or_text_with_commas(given: object, tmp_path: Path) -> None:
    environ = settings_file(tmp_path, {"read_only_calls": given})
    assert load_settings({"read_only_calls": given}, {}).read_only_calls == CALLS
    assert load_settings({}, environ).read_only_calls == CALLS
    assert load_settings({}, environ | {"KVLEDGER_READ_ONLY_CALLS": ""}).read_only_calls == ()


@pytest.mark.parametrize("field", ["weights_version", "cache_prefix", "training_run"])
def test_a_version_that_json_has_shortened_is_refused(field: str) -> None:
    error = refused({field: json.loads("1.10")})
    assert error.field == field
    assert "'\"1.10\"'" in error.remedy, "what to type in a shell"


@pytest.mark.parametrize("empty", [None, "", "  "])
def test_an_empty_value_leaves_what_a_weaker_source_says(empty: str | None, tmp_path: Path) -> None:
    environ = settings_file(tmp_path, {"lookup_async": False, "breaker_failures": 7, "max_batch_bytes": "1MB"})
    settings = load_settings(
        dict.fromkeys(("lookup_async", "breaker_failures", "max_batch_bytes", "protocol"), empty), environ
    )
    assert (settings.lookup_async, settings.breaker_failures, settings.max_batch_bytes) == (False, 7, 1 << 20)
    assert len(settings.ignored) == 4


def test_an_empty_value_clears_text_and_what_need_not_be_set(tmp_path: Path) -> None:
    environ = settings_file(tmp_path, {**MASTER, "device_name": "a", "tenant_id": "t"})
    settings = load_settings({"device_name": None}, {**environ, "MOONCAKE_MASTER": "", "KVLEDGER_TENANT_ID": ""})
    assert (settings.master_server_address, settings.device_name, settings.tenant_id) == (None, "", "default")
    assert load_settings({"tenant_id": None}, environ).tenant_id == "default"


@pytest.mark.parametrize(("key", "near"), [("lookup_asynch", "lookup_async"), ("max_batch", "max_batch_bytes")])
def test_an_unknown_key_names_the_nearest(key: str, near: str, tmp_path: Path) -> None:
    assert near in refused({key: 1}).remedy
    assert near in refused({}, settings_file(tmp_path, {key: 1})).remedy
    assert near in refused({}, {f"KVLEDGER_{key.upper()}": "1"}).remedy


@pytest.mark.parametrize("key", ["zzz", 3, "sources"])
def test_an_unknown_key_like_nothing(key: Any) -> None:
    refused({key: {}})


def test_variables_of_tests_and_demo_are_not_settings() -> None:
    load_settings({}, {"KVLEDGER_TEST_DEVICE": "cuda", "KVLEDGER_DEMO_X": "1", "OTHER": "1"})


KUBERNETES = {
    "KVLEDGER_SERVICE_HOST": "10.96.3.7",
    "KVLEDGER_SERVICE_PORT": "80",
    "KVLEDGER_SERVICE_PORT_HTTP": "80",
    "KVLEDGER_PORT": "tcp://10.96.3.7:80",
    "KVLEDGER_PORT_80_TCP": "tcp://10.96.3.7:80",
    "KVLEDGER_PORT_80_TCP_PROTO": "tcp",
    "KVLEDGER_PORT_80_TCP_PORT": "80",
    "KVLEDGER_PORT_80_TCP_ADDR": "10.96.3.7",
    "KVLEDGER_MASTER_SERVICE_HOST": "10.96.3.8",
    "KVLEDGER_MASTER_PORT": "udp://10.96.3.8:53",
    "KVLEDGER_MASTER_PORT_53_UDP_ADDR": "10.96.3.8",
}


def test_variables_of_a_kubernetes_service_do_not_stop_a_start() -> None:
    settings = load_settings({}, {**KUBERNETES, "KVLEDGER_CACHE_PREFIX": "p"})
    assert settings.cache_prefix == "p"
    lines = [line for line in settings.describe() if "Kubernetes" in line]
    assert len(lines) == 1
    assert all(variable in lines[0] for variable in KUBERNETES)


@pytest.mark.parametrize("name", ["PORT", "MASTER_PORT", "SERVICE", "SERVICE_HOSTNAME", "PORT_80", "LOCAL_HOST"])
def test_a_mistyped_variable_is_no_kubernetes_variable(name: str) -> None:
    value = {"PORT_80": "tcp://10.96.3.7:80", "LOCAL_HOST": "10.0.0.1"}.get(name, "80")
    assert f"KVLEDGER_{name}" in str(refused({}, {**KUBERNETES, f"KVLEDGER_{name}": value}))


# Options of the in-tree MooncakeStoreConnector of vLLM 0.32 to 0.36, of Mooncake's own configuration file and of earlier
# releases, with values that work there, and what becomes of them here: the setting's value, or why it has no effect.
IN_TREE_EXTRA = {
    "lookup_async": False,
    "enable_lookup": False,
    "save_decode_cache": True,
    "preferred_segment": "10.0.0.7:12345",
    "cache_prefix": "team-a",
    "lookup_timeout_s": 5.0,
}
IN_TREE_FILE = {
    "metadata_server": "P2PHANDSHAKE",
    "master_server_address": "10.0.0.7:50051",
    "protocol": "rdma",
    "device_name": "mlx5_0",
    "mode": "embedded",
    "global_segment_size": "4GB",
    "local_buffer_size": 1 << 30,
    "enable_offload": True,
    "tenant_id": "team",
    "local_hostname": "10.0.0.9",
}
WITHOUT_MEANING: dict[str, list[object]] = {
    "load_async": [False, True, "false"],
    "lookup_rpc_port": [0, 7, "7"],
    "custom_mem_pool": [None, "NVLINK", "BAREX"],
    "enable_group_semantics": ["False", "True", True],
    "enable_cross_layers_blocks": ["False", True],
    "prefill_tp_sizes": [None, [2, 4]],
    "store_tp_size": [None, 4],
    "enable_store_tp_lcm": [False, True],
    "store_pp_size": [None, 2, [12, 20]],
    "store_chunk_size": [512],
    "lookup_prefetch_limit": [64],
    "lookup_prefetch_ttl_s": [30.0],
    "reuse_pd_transfer_engine": [True],
    "enable_ssd_offload": [True],
    "ssd_offload_path": ["/nvme"],
    "enable_client_http_server": [False],
    "client_http_port": [9300],
}


def test_the_options_of_the_in_tree_connector_have_their_meaning_here(tmp_path: Path) -> None:
    settings = load_settings(IN_TREE_EXTRA, settings_file(tmp_path, IN_TREE_FILE))
    meant = {**IN_TREE_FILE, **IN_TREE_EXTRA, "global_segment_size": 4 * GIB}
    storage = Storage.at_master(settings)
    assert {name: getattr(settings if hasattr(settings, name) else storage, name) for name in meant} == meant
    assert settings.ignored == ()


@pytest.mark.parametrize(("name", "value"), [(n, v) for n, values in WITHOUT_MEANING.items() for v in values])
def test_an_in_tree_option_without_meaning_costs_one_line(name: str, value: object, tmp_path: Path) -> None:
    for settings in (load_settings({name: value}, {}), load_settings({}, settings_file(tmp_path, {name: value}))):
        (line,) = [line for line in settings.describe() if line.startswith(f"{name} = {value!r} (")]
        assert line in settings.ignored


@pytest.mark.parametrize("given", [["a", " b,c "], ("a", "b,c"), '["a", "b,c"]'])
def test_devices_per_gpu_are_a_list(given: object) -> None:
    assert load_settings({"device_name_per_gpu": given}, {}).device_name_per_gpu == ("a", "b,c")


@pytest.mark.parametrize("given", [[], ["a", " "], ["a", 1], [["a"]], {"0": "a"}, "a,b", '"a"', 3])
def test_other_devices_per_gpu_are_refused(given: object) -> None:
    error = refused({"device_name_per_gpu": given})
    assert (error.field, error.value) == ("device_name_per_gpu", given)


def test_devices_per_gpu_exclude_a_device_name() -> None:
    assert refused({"device_name_per_gpu": ["a"]}, {"MOONCAKE_DEVICE": "b"}).field == "device_name_per_gpu"


# Files as the guides of other programs show them (own examples with the same keys), and what they mean here.
SHARED_FILES: dict[str, tuple[Mapping[str, object], Mapping[str, object], set[str]]] = {
    "vLLM 0.35, a device per GPU": (
        {"mode": "embedded", "metadata_server": "", "protocol": "rdma", "global_segment_size": "16GB"}
        | {"device_name": "", "device_name_per_gpu": ["mlx5_3", "mlx5_1"], "enable_offload": False},
        {"protocol": "rdma", "metadata_server": "P2PHANDSHAKE", "device_name_per_gpu": ("mlx5_3", "mlx5_1")},
        {"metadata_server"},
    ),
    "vLLM 0.32, others own the memory": (
        {**IN_TREE_FILE, "mode": "standalone-store", "global_segment_size": 0, "local_buffer_size": "4GB"},
        {"rank_segment_bytes": 0, "local_buffer_size": 4 * GIB, "enable_offload": True},
        set(),
    ),
    "vllm-ascend": (
        {"metadata_server": "P2PHANDSHAKE", "protocol": "ascend", "device_name": "", "use_ascend_direct": True}
        | {"alloc_in_same_node": True, "global_segment_size": 107374182400, "preferred_segment": False}
        | {"prefer_alloc_in_same_node": True},
        {"protocol": "ascend", "global_segment_size": 100 * GIB, "preferred_segment": None, "objects_by_layer": True},
        {"use_ascend_direct", "alloc_in_same_node", "preferred_segment", "prefer_alloc_in_same_node"},
    ),
    "prime-rl": (
        {"mode": "standalone-store", "global_segment_size": 0, "local_buffer_size": 4294967296, "protocol": "rdma"}
        | {"device_name": "", "metadata_server": "http://node-1:8080/metadata", "enable_offload": True},
        {"rank_segment_bytes": 0, "rank_buffer_bytes": 4 * GIB, "protocol": "rdma", "has_ssd_tier": True},
        set(),
    ),
    "LMCache": ({"transfer_timeout": "30"}, {"transfer_timeout_s": 90.0}, {"transfer_timeout"}),
    "SGLang, others own the memory": (
        {"local_hostname": "localhost", "metadata_server": "http://10.0.0.7:8080/metadata", "protocol": "rdma"}
        | {"global_segment_size": 0, "local_buffer_size": 0, "check_server": False, "master_metrics_port": 9003}
        | {"standalone_storage": False, "client_server_address": "10.0.0.7:50052"},
        {"rank_segment_bytes": 0, "local_hostname": None, "local_buffer_size": GIB // 2},
        {"local_hostname", "local_buffer_size", "check_server", "master_metrics_port", "standalone_storage"}
        | {"client_server_address"},
    ),
}


@pytest.mark.parametrize("program", SHARED_FILES)
def test_a_file_that_works_with_another_program_works_here(program: str, tmp_path: Path) -> None:
    content, meant, without_effect = SHARED_FILES[program]
    settings = load_settings({}, settings_file(tmp_path, {**MASTER, **content}))
    storage = Storage.at_master(settings)
    assert {name: getattr(settings if hasattr(settings, name) else storage, name) for name in meant} == meant
    assert {line.split()[0] for line in settings.ignored} == without_effect
    assert len(settings.ignored) == len(without_effect), "one line each"


@pytest.mark.parametrize("has_variable", [False, True])
def test_verls_key_names_the_file_as_the_variable_does(has_variable: bool, tmp_path: Path) -> None:
    variable = settings_file(tmp_path, {**MASTER, "device_name": "weaker"})
    environ = {"MOONCAKE_DEVICE": "stronger"} | (variable if has_variable else {})
    settings = load_settings({"mooncake_config_path": variable["MOONCAKE_CONFIG_PATH"]}, environ)
    assert (settings.master_server_address, settings.device_name, settings.ignored) == (
        "10.0.0.7:50051",
        "stronger",
        (),
    )


@pytest.mark.parametrize("exists", [False, True])
def test_of_two_files_the_engine_reads_that_of_the_in_tree_connector(exists: bool, tmp_path: Path) -> None:
    other = tmp_path / "other.json"
    if exists:
        other.write_text(json.dumps({"master_server_address": "other:1", "tenant_id": "other"}))
    settings = load_settings({"mooncake_config_path": str(other)}, settings_file(tmp_path, MASTER))
    assert (settings.master_server_address, settings.tenant_id) == ("10.0.0.7:50051", "default")
    [line] = settings.ignored
    assert str(other) in line
    assert "MOONCAKE_CONFIG_PATH" in line


@pytest.mark.parametrize("path", ["/path/to/mooncake_config.json", "", "a\0", 0, True, ["a"]])
def test_verls_key_without_a_file_is_refused(path: object) -> None:
    error = refused({"mooncake_config_path": path})
    assert (error.field, error.value, error.source) == ("mooncake_config_path", path, "kv_connector_extra_config")


def test_an_unknown_name_of_the_shared_file_is_logged_without_its_value(tmp_path: Path) -> None:
    [line] = load_settings({}, settings_file(tmp_path, {"token": "s3cret"})).ignored
    assert line.startswith("token (")
    assert "s3cret" not in line


def test_every_option_that_the_installed_in_tree_connector_reads_is_known_here() -> None:
    """The words that its files ask its two configurations for; a new release may bring more."""
    found = set(IN_TREE_OPTION.findall((VLLM / "mooncake_store.py").read_text(encoding="utf-8")))
    for folder in ("mooncake/store", "mooncake_store"):  # up to vLLM 0.34, and from 0.35 on
        for file in (VLLM / "kv_transfer/kv_connector/v1" / folder).glob("*.py"):
            found |= set(IN_TREE_OPTION.findall(file.read_text(encoding="utf-8")))
    assert {"lookup_rpc_port", "load_async", "store_tp_size", "protocol"} <= found
    assert found <= {*IN_TREE_FILE, *IN_TREE_EXTRA, *WITHOUT_MEANING, "device_name_per_gpu"}


@pytest.mark.parametrize(
    ("field", "value", "beside", "named"),
    [
        ("protocol", "http", {}, "'tcp', 'rdma'"),
        ("protocol", "nvlnk", {}, "mean 'nvlink'"),
        ("protocol", "rpc_only", MASTER, ""),  # Mooncake knows it, and it moves no bytes
        ("transfer_mode", "stagd", {}, "mean 'staged'"),
        ("integrity", "crc32c", {"transfer_mode": "direct"}, ""),
        ("lookup_wait_s", 3, {"lookup_timeout_s": 2}, ""),
        *(("metadata_server", value, MASTER, "") for value in ("p2p", "http://host/metadata", "http://")),
    ],
)
def test_choices_and_combinations_that_are_refused(field, value, beside, named):
    error = refused({**beside, field: value})
    assert error.field == field
    assert named in error.remedy


def test_files_that_cannot_be_read(tmp_path: Path) -> None:
    for path in (str(tmp_path / "absent.json"), str(tmp_path), ""):
        assert refused({}, {"MOONCAKE_CONFIG_PATH": path}).value == path


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_file_is_read_in_the_form_in_which_an_editor_saves_it(encoding: str, tmp_path: Path) -> None:
    text = '{\r\n  "cache_prefix": "é",\r\n  "breaker_failures": 7.0\r\n}\r\n\r\n'
    settings = load_settings({}, settings_file(tmp_path, text.encode(encoding)))
    assert (settings.cache_prefix, settings.breaker_failures) == ("é", 7)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "latin-1"])
def test_a_file_in_another_encoding_is_refused_with_the_remedy(encoding: str, tmp_path: Path) -> None:
    environ = settings_file(tmp_path, '{"cache_prefix": "é"}'.encode(encoding))
    assert "save it as UTF-8" in refused({}, environ).remedy


TOO_DEEP, TOO_LARGE = b"[" * 60_000, b"{}" + b" " * (2 << 20)
NO_SETTINGS = [b"{", b"[1]", b"3", b'{"a": 1, "a": 2}', b'{"cache_prefix": "\xe9"}', b"", TOO_DEEP, TOO_LARGE]


@pytest.mark.parametrize("content", NO_SETTINGS, ids=lambda content: repr(content[:20]))
def test_a_file_without_settings_is_refused_by_name(content: bytes, tmp_path: Path) -> None:
    environ = settings_file(tmp_path, content)
    assert environ["MOONCAKE_CONFIG_PATH"] in str(refused({}, environ))


def test_who_gives_memory() -> None:
    assert load_settings(MASTER, {}).rank_segment_bytes == 4 * GIB
    alone = load_settings({**MASTER, "mode": "standalone-store"}, {})
    assert alone.rank_segment_bytes == 0
    sized = load_settings({**MASTER, "mode": "standalone-store", "global_segment_size": "1GB"}, {})
    assert sized.rank_segment_bytes == 0
    assert load_settings({**MASTER, "global_segment_size": 0}, {}).rank_segment_bytes == 0
    refused({**MASTER, "global_segment_size": 0, "mode": "embedded"})


@pytest.mark.parametrize(
    ("field", "value"),
    [("mode", "standalone-store"), ("protocol", "rdma")] + [("metadata_server", server) for server in METADATA_SERVERS],
)
def test_what_needs_a_cluster(field: str, value: object) -> None:
    error = refused({field: value})
    assert error.field == field
    assert "master_server_address" in error.remedy
    assert getattr(load_settings({**MASTER, field: value}, {}), field) == value


def test_every_protocol_of_mooncake_is_accepted_and_staged_by_default() -> None:
    known = mooncake_config._KNOWN_PROTOCOLS - {"rpc_only"}
    assert {"tcp", "rdma", "efa", "ascend", "nvlink", "barex"} <= known
    for protocol in known:
        settings = load_settings({**MASTER, "protocol": protocol}, {})
        assert (settings.protocol, settings.asks_for_direct) == (protocol, False)
        assert settings.objects_by_layer is (protocol != "tcp")


def test_what_was_given_is_one_line_and_what_has_no_effect_one_each(tmp_path: Path) -> None:
    assert len(load_settings({}, {}).given()) == 1
    environ = settings_file(tmp_path, {"master_server_address": "redis://:s3cret@h:6379/0", "protocol": "rdma"})
    settings = load_settings({"cache_prefix": "p", "lookup_async": True, "lookup_rpc_port": 0}, environ)
    changed, ignored = settings.given()
    assert all(part in changed for part in ("cache_prefix = 'p'", "protocol = 'rdma'", "mooncake.json", "@h:6379"))
    assert not any(part in changed for part in ("lookup_async", "transfer_mode", "s3cret"))
    assert ignored.startswith("lookup_rpc_port = 0 (")


def test_settings_are_values() -> None:
    settings = load_settings({"cache_prefix": "p"}, {})
    again = pickle.loads(pickle.dumps(settings))
    assert again == settings
    assert again.sources == settings.sources
    assert settings != Settings()
    with pytest.raises(dataclasses.FrozenInstanceError):
        settings.cache_prefix = "q"  # type: ignore[misc]
