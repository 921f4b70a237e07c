"""What `kvledger doctor` says about this host."""

import pytest

from kvledger.cli import doctor
from kvledger.config import load_settings


@pytest.mark.parametrize(
    ("field", "value"), [("device_name", "mlx5_0,mlx5_1"), ("device_name_per_gpu", ["mlx5_0", "mlx5_0,mlx5_1"])]
)
def test_a_missing_rdma_device_is_named_with_its_setting(field, value, tmp_path, monkeypatch):
    monkeypatch.setattr(doctor, "RDMA_DEVICES", tmp_path)
    store = {"master_server_address": "127.0.0.1:1", "mode": "standalone-store", "protocol": "rdma"}
    settings = load_settings(store | {field: value}, {})

    def complaints() -> list[str]:
        return [finding.text for finding in doctor.host(settings) if not finding.well and field in finding.text]

    (tmp_path / "mlx5_0").mkdir()
    (complaint,) = complaints()
    assert "mlx5_1" in complaint
    (tmp_path / "mlx5_1").mkdir()
    assert not complaints()


def test_of_two_installations_of_vllm_the_imported_one_counts(tmp_path, monkeypatch):
    for version in ("0.31.0", "0.35.0"):
        info = tmp_path / version / f"vllm-{version}.dist-info"
        info.mkdir(parents=True)
        (info / "METADATA").write_text(f"Name: vllm\nVersion: {version}\n")
        monkeypatch.syspath_prepend(info.parent)
    assert doctor.vllm_version() == "0.35.0"
