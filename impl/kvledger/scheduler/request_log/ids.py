"""Turns hashes and names into the ids of a log. Nobody can calculate an id without the log's key."""

import hashlib
import hmac
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

ID_BITS = 53
"""Programs that read JSON's numbers as floats keep so many bits."""
AES_BYTES = 16
HASH_BYTES = 32


def joined(hashes: Sequence[bytes]) -> bytes:
    """Some hashes of one request, each with `HASH_BYTES`. xxhash gives shorter hashes."""
    data = b"".join(hashes)
    if len(data) == HASH_BYTES * len(hashes):
        return data
    return b"".join([one[:HASH_BYTES].ljust(HASH_BYTES) for one in hashes])


def random_bytes(key: bytes, size: int) -> bytes:
    """All engines with this key get the same bytes."""
    return hashlib.shake_128(_derive(key, "table")).digest(size)


def _derive(key: bytes, purpose: str) -> bytes:
    return hmac.digest(key, purpose.encode(errors="surrogatepass"), "sha256")


class Ids:
    """`space` names all that two engines must have in common to share hits. Only the ids of blocks depend on it."""

    def __init__(self, key: bytes, space: str) -> None:
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes  # other engines run without it

        self._key = key
        self.fingerprint = self.of_name("key")
        self.weights = self.of_name(f"weights {space}")
        # Equal hashes must give equal ids, which is just what ECB does.
        self._block_cipher = Cipher(algorithms.AES(_derive(self._key, f"blocks {space}")), modes.ECB()).encryptor()
        self._window_cipher = Cipher(algorithms.AES(_derive(self._key, "windows")), modes.ECB()).encryptor()

    def of_name(self, name: str) -> str:
        return _derive(self._key, f"name {name}")[:6].hex()

    def of_blocks(self, hashes: Sequence[bytes]) -> NDArray[np.uint64]:
        """One id for each hash in these results of `joined`."""
        words = np.frombuffer(self._block_cipher.update(b"".join(hashes)), "<u8")
        ids: NDArray[np.uint64] = words[:: HASH_BYTES // words.itemsize] >> np.uint64(64 - ID_BITS)
        return ids

    def of_windows(self, hashes: NDArray[np.uint64]) -> NDArray[np.uint64]:
        plain = hashes.repeat(AES_BYTES // hashes.itemsize).tobytes()
        return np.frombuffer(self._window_cipher.update(plain), "<u8")[::2]
