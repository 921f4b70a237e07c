"""Checksums of objects: made, compared, and refused where their library is missing."""

import sys

import pytest
import torch

from kvledger.errors import ConfigError
from kvledger.worker.checksum import Crc32c, NoChecksum, make_checksum


def sealed_rows() -> tuple[torch.Tensor, Crc32c]:
    checksum = make_checksum("crc32c")
    assert isinstance(checksum, Crc32c)
    rows = torch.randint(0, 255, (4, 64 + checksum.trailer_bytes), dtype=torch.uint8)
    checksum.close(rows)
    return rows, checksum


def test_rows_are_whole_as_long_as_no_byte_of_them_changes():
    rows, checksum = sealed_rows()
    assert checksum.broken(rows) == []
    for at in (0, 63, 64, 67):
        changed = rows.clone()
        changed[2, at] ^= 1
        assert checksum.broken(changed) == [2]


def test_it_is_the_checksum_of_the_standard():
    """CRC-32C of 32 zeros and of 32 ones (RFC 3720, appendix B.4)."""
    checksum = make_checksum("crc32c")
    rows = torch.zeros((2, 32 + checksum.trailer_bytes), dtype=torch.uint8)
    rows[1, :32] = 0xFF
    checksum.close(rows)
    assert [bytes(row[32:36].tolist()).hex() for row in rows] == ["aa36918a", "43aba862"]
    assert not rows[:, 36:].any()


def test_off_leaves_rows_as_they_are():
    checksum = make_checksum("off")
    assert isinstance(checksum, NoChecksum)
    rows = torch.zeros((2, 64), dtype=torch.uint8)
    checksum.close(rows)
    assert not rows.any()
    assert checksum.broken(rows) == []


def test_without_the_library_the_remedy_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "crc32c", None)
    with pytest.raises(ConfigError) as refusal:
        make_checksum("crc32c")
    assert (refusal.value.field, refusal.value.value) == ("integrity", "crc32c")
    assert refusal.value.remedy == "pip install 'kvledger[integrity]', or set integrity to 'off'"
