"""The test vector of docs/internals/formats.md fits the formulas of that page, and it fits kvledger."""

import hashlib
import hmac
import os
import struct
from pathlib import Path

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from xxhash import xxh3_64_intdigest

from kvledger.keys import ENCRYPTED, KeySpace, mark
from kvledger.secret import Secret
from kvledger.worker.memory.checksum import make_checksum
from tests.support.ciphers import decrypt, encrypt, encrypted_bytes, name_of

PAGE = Path(__file__).resolve().parents[2] / "docs/internals/formats.md"
INPUTS = (
    "secret",
    "cache_prefix",
    "namespace",
    "epoch",
    "shard",
    "group",
    "block_hash",
    "kv",
    "salt",
    "nonce",
    "plain_key",
)
ZEROS = 1_200_000


@pytest.fixture(scope="module")
def vector():
    block = PAGE.read_text(encoding="utf-8").partition("```text\n")[2].partition("```")[0]
    pairs = [line.split("=") for line in block.splitlines() if line]
    return {name.strip(): value.strip() for name, value in pairs}


def by_the_formulas(given):
    """Every other value of the vector. This function uses no code of kvledger."""
    secret, block_hash, kv, salt, nonce = (
        bytes.fromhex(given[name]) for name in ("secret", "block_hash", "kv", "salt", "nonce")
    )
    names_key = hmac.digest(secret, b"kvledger 4 names", "sha256")
    objects_key = hmac.digest(secret, b"kvledger 4 objects", "sha256")

    def hide(name):
        return hashlib.blake2b(given[name].encode(), key=names_key, person=b"text", digest_size=8).hexdigest()

    space = f"kvl4@{hide('cache_prefix')}@{hide('namespace')}.{hide('epoch')}"
    hidden_hash = hashlib.blake2b(space.encode() + b"@" + block_hash, key=names_key, person=b"block", digest_size=32)
    end_of_key = f"@g{given['group']}@{hidden_hash.hexdigest()}"
    store_key = f"{space}@r{given['shard']}{end_of_key}"

    # The same page has the formulas of format 2.
    checksum_tag = xxh3_64_intdigest(f"{space}@r0{end_of_key}".encode(), seed=int(given["shard"]))
    content = kv + struct.pack("<QQ", checksum_tag, xxh3_64_intdigest(kv, seed=checksum_tag))

    aes_key = hmac.digest(objects_key, salt + store_key.encode(), "sha256")
    encrypted = AESGCM(aes_key).encrypt(nonce, content, None)
    ciphertext, tag = encrypted[:-16], encrypted[-16:]
    return {
        "names_key": names_key.hex(),
        "objects_key": objects_key.hex(),
        "fingerprint": hmac.digest(secret, b"kvledger 4 fingerprint", "sha256")[:8].hex(),
        "space": space,
        "store_key": store_key,
        "content": content.hex(),
        "aes_key": aes_key.hex(),
        "object": (ciphertext + salt + nonce + tag).hex(),
    } | format_5(given["plain_key"], secret, salt, nonce)


def format_5(plain_key, secret, salt, nonce):
    names_key, objects_key, fingerprint = (
        hmac.digest(secret, b"kvledger 4 " + word, "sha256") for word in (b"names", b"objects", b"fingerprint")
    )
    start, shard, group, block = plain_key.rsplit("@", 3)
    digest = hashlib.blake2b(f"{start}@{block}".encode(), key=names_key, person=b"block", digest_size=32).hexdigest()
    name = f"kvl5{start[4:]}@{shard}@{group}@{fingerprint[:8].hex()}{digest[:48]}"
    cipher = AESGCM(hmac.digest(objects_key, salt + name.encode(), "sha256"))
    pieces = [
        cipher.encrypt(nonce[:-1] + bytes([nonce[-1] ^ index]), bytes(size), struct.pack("<II", index, 3))
        for index, size in enumerate([524288, 524288, ZEROS - 2 * 524288])
    ]
    whole = b"".join([*(piece[:-16] for piece in pieces), salt, nonce, *(piece[-16:] for piece in pieces)])
    return {"name_5": name, "object_5": hashlib.sha256(whole).hexdigest()}


def row(hex_digits):
    return np.frombuffer(bytearray.fromhex(hex_digits), np.uint8)


def secret_of(vector):
    return Secret(bytes.fromhex(vector["secret"]))


def key_space(vector, group):
    return KeySpace(
        namespace=vector["namespace"],
        cache_prefix=vector["cache_prefix"],
        group=group,
        format=ENCRYPTED,
        secrets=(secret_of(vector),),
    )


def test_the_vector_follows_the_formulas(vector):
    given = {name: vector[name] for name in INPUTS}
    assert given | by_the_formulas(given) == vector


@pytest.mark.parametrize("several_groups", [False, True])
def test_kvledger_names_the_object_as_the_vector_does(vector, several_groups):
    group, name = int(vector["group"]), bytes.fromhex(vector["block_hash"])
    keys = key_space(vector, None if several_groups else group)
    if several_groups:
        name += mark(group)
    assert keys.object_key(shard=int(vector["shard"]), name=name, epoch=vector["epoch"]) == vector["store_key"]
    assert keys.prefix(vector["epoch"]) == vector["space"] + "@"
    assert secret_of(vector).fingerprint == vector["fingerprint"]


def test_kvledger_encrypts_the_kv_into_the_object_of_the_vector(vector, monkeypatch):
    keys = key_space(vector, int(vector["group"]))
    block_key = keys.object_key(shard=0, name=bytes.fromhex(vector["block_hash"]), epoch=vector["epoch"])
    content = row(vector["kv"] + "00" * 16)
    make_checksum(KeySpace(namespace="with sums"), int(vector["shard"]), "on").sign(content, block_key)

    target, random_bytes = np.zeros(1000, np.uint8), bytes.fromhex(vector["salt"] + vector["nonce"])
    with monkeypatch.context() as patch:
        patch.setattr(os, "urandom", lambda size: random_bytes[:size])
        size = encrypt(secret_of(vector), vector["store_key"], content, target)
    assert target[:size].tobytes().hex() == vector["object"]


def test_kvledger_opens_the_object_of_the_vector(vector):
    plain = np.zeros(1000, np.uint8)
    size = decrypt(secret_of(vector), vector["store_key"], row(vector["object"]), plain)
    assert plain[:size].tobytes().hex() == vector["content"]


def test_kvledger_writes_format_5_as_the_vector_does(vector, monkeypatch):
    monkeypatch.setattr(os, "urandom", lambda _: bytes.fromhex(vector["salt"] + vector["nonce"]))
    stored = encrypted_bytes(secret_of(vector), vector["plain_key"], bytes(ZEROS))
    assert name_of(secret_of(vector), vector["plain_key"]) == vector["name_5"]
    assert hashlib.sha256(stored).hexdigest() == vector["object_5"]
