"""What `kvledger doctor` says about this host."""

from kvledger.cli import doctor


def test_of_two_installations_of_vllm_the_imported_one_counts(tmp_path, monkeypatch):
    for version in ("0.31.0", "0.35.0"):
        info = tmp_path / version / f"vllm-{version}.dist-info"
        info.mkdir(parents=True)
        (info / "METADATA").write_text(f"Name: vllm\nVersion: {version}\n")
        monkeypatch.syspath_prepend(info.parent)
    assert doctor.vllm_version() == "0.35.0"
