"""What `kvledger doctor` says about this host."""

import pytest

from kvledger.cli import doctor
from kvledger.settings.loading import load_settings
from tests.support.secret_files import FIRST


def test_of_two_installations_of_vllm_the_imported_one_counts(tmp_path, monkeypatch):
    for version in ("0.31.0", "0.35.0"):
        info = tmp_path / version / f"vllm-{version}.dist-info"
        info.mkdir(parents=True)
        (info / "METADATA").write_text(f"Name: vllm\nVersion: {version}\n")
        monkeypatch.syspath_prepend(info.parent)
    assert doctor.vllm_version() == "0.35.0"


@pytest.mark.parametrize(("version", "remarks"), [("46.0.7", [False]), ("49.0.0", [True]), ("50.0.0", [])])
def test_a_secret_beside_an_old_cryptography_is_refused_or_gets_a_remark(tmp_path, monkeypatch, version, remarks):
    monkeypatch.setattr("cryptography.__version__", version)
    (tmp_path / "secret").write_text(FIRST.hex())
    findings = doctor.secret(load_settings({"secret_file": str(tmp_path / "secret")}, {}))
    assert [finding.well for finding in findings if "cryptography>=50" in finding.text] == remarks
