"""Object format 4: an object of format 2 or 3, encrypted and authenticated with AES-256-GCM (`docs/sealed-format.md`).

A sealed object is the ciphertext, a random salt, a random nonce and the tag. Each object has its own AES key, which depends on
the salt and on the object's whole key. The random bytes come from the kernel, so a fork or a restart repeats nothing.

Others can read and write the memory of sealed bytes at any time. The cipher may look at a byte twice, so it never touches that
memory. Each piece goes through a small buffer of this thread, which stays in the processor's cache.

The library `cryptography` is imported at its first use, because the pack of `scripts/gpu-check.sh` runs a rank without it.
"""

import os
import threading
from typing import TYPE_CHECKING

import numpy as np

from kvledger.secret import Secret
from kvledger.worker.memory.compression import Row

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers import Cipher, modes

SALT_BYTES, NONCE_BYTES, TAG_BYTES = 20, 12, 16
SEAL_BYTES = SALT_BYTES + NONCE_BYTES + TAG_BYTES
"""What sealing adds to an object."""
PIECE_BYTES = 512 << 10


class _Buffer(threading.local):
    def __init__(self) -> None:
        self.piece: Row = np.empty(PIECE_BYTES, np.uint8)


_buffer = _Buffer()


def seal(secret: Secret, key: str, plain: Row, target: Row) -> int:
    """Write the sealed object to the start of `target`. Returns its size. `plain` must be the rank's private memory."""
    size = len(plain)
    salt_and_nonce = os.urandom(SALT_BYTES + NONCE_BYTES)
    encryptor = _cipher(secret, key, salt_and_nonce).encryptor()
    for start in range(0, size, PIECE_BYTES):
        stop = min(size, start + PIECE_BYTES)
        piece = _buffer.piece[: stop - start]
        encryptor.update_into(plain[start:stop].data, piece.data)
        target[start:stop] = piece
    encryptor.finalize()
    target[size : size + SEAL_BYTES] = np.frombuffer(salt_and_nonce + encryptor.tag, np.uint8)
    return size + SEAL_BYTES


def unseal(secret: Secret, key: str, sealed: Row, plain: Row) -> int:
    """Open the object into the start of `plain`, which must be the rank's private memory.

    Returns the size of the content. Returns 0 if this secret has not sealed these bytes for this key. Nobody may use `plain` then.
    """
    from cryptography.exceptions import InvalidTag

    size = len(sealed) - SEAL_BYTES
    if not 0 < size <= len(plain):
        return 0
    end = sealed[size:].tobytes()
    salt_and_nonce, tag = end[:-TAG_BYTES], end[-TAG_BYTES:]
    decryptor = _cipher(secret, key, salt_and_nonce).decryptor()
    for start in range(0, size, PIECE_BYTES):
        stop = min(size, start + PIECE_BYTES)
        piece = _buffer.piece[: stop - start]
        piece[:] = sealed[start:stop]
        decryptor.update_into(piece.data, plain[start:stop].data)
    try:
        decryptor.finalize_with_tag(tag)
    except InvalidTag:
        return 0
    return size


def _cipher(secret: Secret, key: str, salt_and_nonce: bytes) -> "Cipher[modes.GCM]":
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

    salt, nonce = salt_and_nonce[:SALT_BYTES], salt_and_nonce[SALT_BYTES:]
    return Cipher(algorithms.AES(secret.cipher_key(salt, key.encode())), modes.GCM(nonce))
