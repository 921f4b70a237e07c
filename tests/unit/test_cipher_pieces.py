"""Format 5 against a store that moves pieces, cuts them off, and chooses the stored nonce. A reader may take only one piece."""

import random

import numpy as np
import pytest

from kvledger.cipher import NONCE_BYTES, PIECE_BYTES, SALT_BYTES, TAG_BYTES, Shape
from kvledger.keys import KeySpace, tenant_tag
from kvledger.secret import Secret
from tests.support.ciphers import cipher_of, encrypted_bytes, name_of
from tests.support.secret_files import FIRST

SECRET = Secret(FIRST)
KEY = "kvl2@space@r0@g0@00ff"
PIECES = [random.Random(index).randbytes(PIECE_BYTES) for index in range(3)]


def rearranged(indexes: list[int], shift: int = 0) -> bytes:
    """An object of these pieces of the right object, each with its tag. The stored nonce is changed by `shift`."""
    stored = encrypted_bytes(SECRET, KEY, b"".join(PIECES))
    footer = stored[len(PIECES) * PIECE_BYTES :]
    salt, nonce, tags = footer[:SALT_BYTES], footer[SALT_BYTES:][:NONCE_BYTES], footer[SALT_BYTES + NONCE_BYTES :]
    return b"".join([
        *(stored[index * PIECE_BYTES :][:PIECE_BYTES] for index in indexes),
        salt,
        (int.from_bytes(nonce, "big") ^ shift).to_bytes(NONCE_BYTES, "big"),
        *(tags[index * TAG_BYTES :][:TAG_BYTES] for index in indexes),
    ])  # fmt: skip


def read_piece(stored: bytes, index: int) -> bytes | None:
    """None if the piece is not authentic."""
    source, target = np.frombuffer(stored, np.uint8), np.zeros(PIECE_BYTES, np.uint8)
    shape, wanted = Shape.of_stored(KEY, len(stored)), (target.ctypes.data, PIECE_BYTES, index * PIECE_BYTES)
    assert shape is not None
    is_authentic = cipher_of(SECRET).decrypt(KEY, name_of(SECRET, KEY), source.ctypes.data, shape, [wanted])
    return target.tobytes() if is_authentic else None


def test_each_piece_can_be_read_alone():
    stored = rearranged([0, 1, 2])
    assert [read_piece(stored, index) == piece for index, piece in enumerate(PIECES)] == [True] * 3


@pytest.mark.parametrize("shift", [0, 1], ids=["same nonce", "its nonce"])
def test_a_piece_is_refused_in_another_place(shift):
    assert not bool(read_piece(rearranged([1, 0, 2], shift), 0))


@pytest.mark.parametrize("count", [1, 2])
def test_an_object_without_its_last_pieces_is_refused(count):
    assert not bool(read_piece(rearranged(list(range(count))), 0))


def test_equal_pieces_are_encrypted_differently():
    stored = encrypted_bytes(SECRET, KEY, PIECES[0] * 2)
    assert stored[:64] != stored[PIECE_BYTES:][:64]


def test_tenants_have_different_digests_of_one_block():
    spaces = [KeySpace(namespace="space", tenant=tenant_tag(tenant)) for tenant in ("default", "team")]
    first, second = (name_of(SECRET, space.object_key(shard=0, name=b"block")) for space in spaces)
    assert first.rpartition("@")[2] != second.rpartition("@")[2]
