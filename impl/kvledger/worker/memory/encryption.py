"""Encrypts and authenticates objects with AES-256-GCM, so that the store can neither read nor forge KV.

The result is format 4, which wraps an object of format 2 or 3 (`docs/internals/formats.md`).

An encrypted object is the ciphertext, a random salt, a random nonce and the tag. Each object has its own AES key, which depends on
the salt and on the object's whole key. The random bytes come from the kernel, so a fork or a restart repeats nothing.

Others can read and write the memory of encrypted bytes at any time. The cipher may look at a byte twice, so it never touches that
memory. Each object goes through a buffer of this thread.

The library `cryptography` is imported at its first use, because the pack of `scripts/gpu-check.sh` runs a rank without it.
"""

import functools
import os
import threading
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from kvledger.secret import Secret
from kvledger.worker.memory.compression import Row

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

SALT_BYTES, NONCE_BYTES, TAG_BYTES = 20, 12, 16
ENCRYPTION_BYTES = SALT_BYTES + NONCE_BYTES + TAG_BYTES
"""What encryption adds to an object."""
QUICK_COPY_BYTES = 512 << 10
"""A copy of at most this size keeps the interpreter lock, because it takes less time than getting that lock back."""


class _Buffer(threading.local):
    """A private buffer that each thread reuses. New memory for each object would cost as much as the cipher."""

    def __init__(self) -> None:
        self._memory: Row = np.empty(0, np.uint8)

    def of(self, size: int) -> Row:
        if len(self._memory) < size:
            self._memory = np.empty(size, np.uint8)
        return self._memory[:size]


_buffer = _Buffer()


def encrypt(secret: Secret, key: str, plain: Row, target: Row) -> int:
    """Write the encrypted object to the start of `target`. Returns its size. `plain` must be the rank's private memory."""
    size = len(plain)
    salt_and_nonce = os.urandom(SALT_BYTES + NONCE_BYTES)
    salt, nonce = salt_and_nonce[:SALT_BYTES], salt_and_nonce[SALT_BYTES:]
    copy = _buffer.of(size + ENCRYPTION_BYTES)
    own = copy.data
    _cipher(secret, key, salt).encrypt_into(nonce, plain.data, None, own[: size + TAG_BYTES])
    tag = bytes(own[size : size + TAG_BYTES])  # the library puts the tag right behind the ciphertext
    own[size:] = salt_and_nonce + tag
    _copy(copy, target[: len(copy)])
    return len(own)


def decrypt(secret: Secret, key: str, encrypted: Row, plain: Row) -> int:
    """Decrypt the object into the start of `plain`, which must be the rank's private memory.

    Returns the size of the content. Returns 0 if this secret has not encrypted these bytes for this key. Nobody may use
    `plain` then.
    """
    size = len(encrypted) - ENCRYPTION_BYTES
    if not 0 < size <= len(plain):
        return 0
    copy = _buffer.of(len(encrypted))
    _copy(encrypted, copy)
    own = copy.data
    end = bytes(own[size:])
    salt, nonce, tag = end[:SALT_BYTES], end[SALT_BYTES:-TAG_BYTES], end[-TAG_BYTES:]
    own[size : size + TAG_BYTES] = tag  # the library looks for the tag right behind the ciphertext
    try:
        _cipher(secret, key, salt).decrypt_into(nonce, own[: size + TAG_BYTES], None, plain[:size].data)
    except _library().invalid_tag:
        return 0
    return size


def _copy(source: Row, target: Row) -> None:
    if len(source) <= QUICK_COPY_BYTES:
        target.data[:] = source.data
    else:
        target[:] = source


def _cipher(secret: Secret, key: str, salt: bytes) -> "AESGCM":
    return _library().cipher(secret.cipher_key(salt, key.encode()))


class _Library(NamedTuple):
    """The two classes of `cryptography` that this module needs."""

    cipher: type["AESGCM"]
    invalid_tag: type[Exception]


@functools.cache
def _library() -> _Library:
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    return _Library(AESGCM, InvalidTag)
