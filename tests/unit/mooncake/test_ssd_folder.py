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
