"""Reading a module with SANY."""

import pytest

from conformance.proof import sany


@pytest.mark.short
def test_sany_shares_no_files_with_other_runs(tmp_path, monkeypatch):
    """It unpacks the standard modules into Java's temporary folder, where another run may replace or delete them."""
    (tmp_path / "shared" / "Naturals.tla").mkdir(parents=True)
    monkeypatch.setenv("JAVA_TOOL_OPTIONS", f"-Djava.io.tmpdir={tmp_path / 'shared'}")
    module = tmp_path / "Small.tla"
    module.write_text("---- MODULE Small ----\nEXTENDS Naturals\nTwo == 1 + 1\n====\n")
    assert sany.read(module)
