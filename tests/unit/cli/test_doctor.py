"""What `kvledger doctor` says about this host."""

import socket

import pytest

from kvledger.cli import doctor
from kvledger.plugin import NAME
from kvledger.settings.loading import load_settings
from tests.support.secret_files import FIRST


def test_of_two_installations_of_vllm_the_imported_one_counts(tmp_path, monkeypatch):
    for version in ("0.31.0", "0.35.0"):
        info = tmp_path / version / f"vllm-{version}.dist-info"
        info.mkdir(parents=True)
        (info / "METADATA").write_text(f"Name: vllm\nVersion: {version}\n")
        monkeypatch.syspath_prepend(info.parent)
    assert doctor.vllm_version() == "0.35.0"


@pytest.mark.parametrize(("version", "remarks"), [("49.0.0", [False]), ("50.0.0", [])])
def test_a_secret_beside_an_old_cryptography_is_refused(tmp_path, monkeypatch, version, remarks):
    monkeypatch.setattr("cryptography.__version__", version)
    (tmp_path / "secret").write_text(FIRST.hex())
    for values in ({}, {"secret_file": str(tmp_path / "secret")}, {"store_secret": str(tmp_path / "secret")}):
        findings = doctor.secret(load_settings(values, {}))
        assert [finding.well for finding in findings if "cryptography>=50" in finding.text] == remarks
    assert all(finding.well for finding in doctor.secret(load_settings({"store_secret": "off"}, {})))


@pytest.mark.parametrize(
    ("environ", "said"), [({}, "no PYTHONHASHSEED is needed"), ({"PYTHONHASHSEED": "7"}, "=7; set the same value")]
)
def test_the_line_on_block_hashes_asks_for_something_only_if_a_seed_is_set(environ, said):
    findings = doctor.without_vllm({"kv_connector": NAME, "kv_role": "kv_both"}, environ)
    assert [(one.well, said in one.text) for one in findings if one.text.startswith("block hashes")] == [(True, True)]


def remarks_in(findings):
    return [finding.text for finding in findings if finding.well and finding.text.startswith("but ")]


@pytest.mark.parametrize(
    ("version", "remarks"), [("0.36.0", 0), ("0.99.0", 1), ("0.1.dev1+g0a1b2c3", 1), ("0.35.1rc1.dev5", 1)]
)
def test_an_untested_vllm_gets_a_remark(monkeypatch, version, remarks):
    monkeypatch.setattr(doctor, "vllm_version", lambda: version)
    assert [version in remark for remark in remarks_in(doctor.versions())] == [True] * remarks


def test_an_untested_mooncake_gets_a_remark(monkeypatch):
    monkeypatch.setattr(doctor, "installed_version", lambda: "0.99.0")
    [remark] = remarks_in(doctor.mooncake(load_settings({}, {})))
    assert "0.99.0" in remark


OWN = {"kv_connector": NAME, "kv_role": "kv_both"}
DIRECT_RDMA = OWN | {"kv_connector_extra_config": {"transfer_mode": "direct", "protocol": "rdma"}}
BESIDE_NIXL = OWN | {
    "kv_connector": "MultiConnector",
    "kv_load_failure_policy": "recompute",
    "kv_connector_extra_config": {"connectors": [OWN, OWN | {"kv_connector": "NixlConnector"}]},
}


@pytest.mark.parametrize(
    ("config", "variable", "remarks"),
    [
        (OWN, "PYTORCH_CUDA_ALLOC_CONF", 0),
        (DIRECT_RDMA, "PYTORCH_ALLOC_CONF", 1),
        (BESIDE_NIXL, "PYTORCH_CUDA_ALLOC_CONF", 1),
        (BESIDE_NIXL, "PYTORCH_ALLOC_CONF", 0),
    ],
)
def test_expandable_segments_get_a_remark_where_an_engine_would_not_start(config, variable, remarks):
    environ = {variable: "expandable_segments:True", "MOONCAKE_MASTER": "127.0.0.1:1", "KVLEDGER_STORE_SECRET": "off"}
    said = remarks_in(doctor.without_vllm(config, environ))
    assert sum(f"remove expandable_segments from {variable}" in remark for remark in said) == remarks


def test_a_wrong_master_address_is_told_with_its_source():
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        settings = load_settings({}, {"MOONCAKE_MASTER": f"127.0.0.1:{deaf.getsockname()[1]}"})
        [finding] = doctor.round_trip(settings)
    assert not finding.well
    assert "MOONCAKE_MASTER" in finding.text
