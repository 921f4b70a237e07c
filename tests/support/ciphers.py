"""kvledger's cipher for arrays and bytes."""

import numpy as np

from kvledger.cipher import Cipher, Shape
from kvledger.keys import KeySpace
from kvledger.secret import Secret


def cipher_of(*secrets: Secret) -> Cipher:
    """For keys of any format. Only `store_secrets` mark the keys of an old secret in this way."""
    return Cipher(KeySpace(namespace="any", store_secrets=secrets))


def name_of(secret: Secret, key: str) -> str:
    """How the store's memory knows the object."""
    return cipher_of(secret).names([key])[0]


def encrypt(secret: Secret, key: str, plain, target) -> int:
    assert len(target) >= Shape.of(key, len(plain)).stored_bytes
    return cipher_of(secret).encrypt(key, name_of(secret, key), plain.ctypes.data, len(plain), target.ctypes.data)


def decrypt(secret: Secret, key: str, stored, plain) -> int:
    """The plain object's size, or 0. `key` may be a name in the store's memory, too."""
    name = key if key.startswith("kvl5@") else name_of(secret, key)
    assert len(plain) >= (Shape.of_stored(key, len(stored)) or (0,))[0]
    return cipher_of(secret).decrypt_whole(key, name, stored.ctypes.data, len(stored), plain.ctypes.data)


def encrypted_bytes(secret: Secret, key: str, plain: bytes) -> bytes:
    target = np.zeros(Shape.of(key, len(plain)).stored_bytes, np.uint8)
    encrypt(secret, key, np.frombuffer(plain, np.uint8), target)
    return target.tobytes()


def decrypted_bytes(secret: Secret, key: str, stored: bytes) -> bytes:
    """Empty if the object is not authentic."""
    plain = np.zeros(len(stored), np.uint8)
    return plain[: decrypt(secret, key, np.frombuffer(stored, np.uint8), plain)].tobytes()
