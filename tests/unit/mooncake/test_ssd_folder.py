"""Each client of the SSD tier has its own folder."""

import pytest

from kvledger.errors import StoreError
from kvledger.mooncake.ssd_folder import VARIABLE, claim_ssd_folder


def test_a_folder_is_taken_again_only_after_its_release(tmp_path):
    environ = {VARIABLE: str(tmp_path)}
    first, second = claim_ssd_folder(environ), claim_ssd_folder(environ)
    first.release()
    held = [second, claim_ssd_folder(environ), claim_ssd_folder(environ)]
    assert [folder.path for folder in held] == [tmp_path / f"kvledger-{number}" for number in (1, 0, 2)]
    for folder in held:
        folder.release()


def test_a_missing_folder_is_not_created(tmp_path):
    """Its disk may not be mounted."""
    with pytest.raises(StoreError) as caught:
        claim_ssd_folder({VARIABLE: str(tmp_path / "missing")})
    assert str(tmp_path / "missing") in caught.value.remedy
    assert list(tmp_path.iterdir()) == []


def test_what_belongs_to_others_is_skipped_and_stays(tmp_path):
    (tmp_path / "kvledger-0").mkdir()
    (tmp_path / "kvledger-0" / "README.md").write_text("a clone")
    (tmp_path / "kvledger-1").symlink_to(tmp_path / "kvledger-0")
    (tmp_path / "kvledger-2").write_text("a file")
    folder = claim_ssd_folder({VARIABLE: str(tmp_path)})
    folder.release()
    assert folder.path == tmp_path / "kvledger-3"
    assert [file.name for file in (tmp_path / "kvledger-0").iterdir()] == ["README.md"]
