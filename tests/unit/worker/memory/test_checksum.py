"""Trailers of objects: their format, and what they notice."""

import struct
import sys

import pytest
import torch
from xxhash import xxh3_64_intdigest as xxh3

from kvledger.errors import ConfigError
from kvledger.keys import ENCRYPTED, Heads, KeySpace
from kvledger.secret import Secret
from kvledger.worker.memory.checksum import make_checksum
from tests.support.secret_files import FIRST

KEYS = ["a", "b", "c"]
SHARED, OLD = KeySpace(namespace="n", heads=Heads(4, 2)), KeySpace(namespace="n", format=1)
SECOND_SHARD = make_checksum(SHARED, 1, "on")


def written() -> torch.Tensor:
    """Three objects of two heads with 8 bytes each."""
    rows = torch.arange(3 * 48, dtype=torch.uint8).view(3, 48)
    SECOND_SHARD.write(rows, KEYS)
    return rows


def test_the_trailer_has_a_tag_and_a_sum_for_each_head():
    row, third, fourth = bytes(written()[1].tolist()), xxh3(b"b", 2), xxh3(b"b", 3)
    assert struct.unpack("<4Q", row[16:]) == (third, xxh3(row[:8], third), fourth, xxh3(row[8:16], fourth))
    assert make_checksum(KeySpace(namespace="n"), 3, "on").trailer_bytes == 16
    assert make_checksum(SHARED, 1, "on").trailer_bytes == 32


def test_every_flipped_bit_is_noticed():
    for bit in range(48 * 8):
        rows = written()
        rows[2, bit // 8] ^= 1 << bit % 8
        assert SECOND_SHARD.wrong(rows, KEYS) == [2]
    assert SECOND_SHARD.wrong(written()[:0], []) == []


@pytest.mark.parametrize("writer", [0, 16], ids=["staged", "direct"])
@pytest.mark.parametrize("reader", [0, 16], ids=["staged", "direct"])
def test_an_object_belongs_to_one_key_and_shard_in_every_mode(writer, reader):
    rows = torch.zeros((3, 48), dtype=torch.uint8)
    SECOND_SHARD.write(rows[:, writer:], KEYS)
    assert SECOND_SHARD.wrong(rows[:, reader:], ["b", "a", "c"]) == [0, 1]
    assert make_checksum(SHARED, 0, "on").wrong(rows[:, reader:], KEYS) == [0, 1, 2]


def test_only_the_right_tags_and_sums_prove_an_object():
    row, tag_alone = written()[0].numpy(), written()[0].numpy()
    SECOND_SHARD.sign(tag_alone[16:], "a")
    assert [SECOND_SHARD.proves(row, key) for key in "ab"] == [True, False]
    assert not any(SECOND_SHARD.proves(one, "a") for one in (tag_alone, tag_alone[16:]))
    assert not make_checksum(OLD, 0, "on").proves(row, "a")
    for byte in range(len(row)):
        changed = row.copy()
        changed[byte] ^= 1
        assert not SECOND_SHARD.proves(changed, "a")


def test_an_object_needs_at_least_one_byte_to_be_proven():
    checksum, row = make_checksum(KeySpace(namespace="n"), 0, "on"), written()[0, :17].numpy()
    checksum.sign(row, "a")
    assert checksum.proves(row, "a")
    row.data[:16] = struct.pack("<2Q", xxh3(b"a", 0), xxh3(b"", xxh3(b"a", 0)))
    assert not checksum.proves(row[:16], "a")


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_only_an_object_that_the_cipher_protects_has_no_sum_of_its_bytes(is_encrypted):
    facts = {"format": ENCRYPTED, "secrets": (Secret(FIRST),)} if is_encrypted else {}
    checksum, rows = make_checksum(KeySpace(namespace="n", **facts), 0, "on"), written()
    checksum.write(rows, KEYS)
    rows[1, 0] ^= 1
    assert checksum.has_sums == (not is_encrypted)
    assert checksum.wrong(rows, ["a", "b", "other"]) == ([2] if is_encrypted else [1, 2])


def test_scattered_heads_have_the_sums_of_the_same_heads_in_one_piece():
    scattered, rows = SECOND_SHARD.of_scattered_heads(lambda kv: kv.reshape(-1, 2).T.copy()), written()
    rows[:, :16] = rows[:, :16].view(3, 2, 8).transpose(1, 2).reshape(3, 16)
    assert (scattered.wrong(rows, KEYS), SECOND_SHARD.wrong(rows, KEYS)) == ([], [0, 1, 2])


def test_format_1_has_the_crc_of_the_standard_or_no_trailer():
    """The CRC-32C of 32 zeros is in RFC 3720, appendix B.4."""
    rows = torch.tensor([list(bytes(32) + bytes.fromhex("aa36918a") + bytes(12))] * 3, dtype=torch.uint8)
    rows[1, 31] = 1
    assert make_checksum(OLD, 0, "crc32c").wrong(rows, KEYS) == [1]
    assert make_checksum(OLD, 0, "on").wrong(rows, KEYS) == []


def test_crc32c_needs_its_library(monkeypatch):
    monkeypatch.setitem(sys.modules, "crc32c", None)
    with pytest.raises(ConfigError) as refusal:
        make_checksum(OLD, 0, "crc32c")
    assert (refusal.value.field, refusal.value.value) == ("integrity", "crc32c")
    assert "kvledger[integrity]" in refusal.value.remedy
