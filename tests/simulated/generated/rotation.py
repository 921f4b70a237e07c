"""A rotation of `store_secret`: the engines write with a new secret, and must still hit what the old secret has encrypted.

When a story empties a cache, the memory's objects move to the old secret, as if engines had stored them before the rotation.
"""

import ctypes
from dataclasses import replace

from kvledger.cipher import Cipher
from kvledger.keys import KeySpace
from kvledger_conformance.suite.kvledger import HiddenObjects
from tests.simulated.published.trial import Objects


def move_to_old_secret(objects: Objects, hidden: HiddenObjects, keys: KeySpace) -> int:
    """Returns the number of moved objects. An object stays if a full store refuses its copy."""
    new, old = keys.store_secrets
    cipher, moved = Cipher(replace(keys, store_secrets=(old,))), 0
    for name, data in objects.blocks():
        if name.rpartition("@")[2].startswith(new.fingerprint):
            key, plain = hidden.plain_key(name), hidden.plain_bytes(name, data)
            [old_name] = cipher.names([key])
            row = ctypes.create_string_buffer(plain, len(data))
            cipher.encrypt(key, old_name, ctypes.addressof(row), len(plain), ctypes.addressof(row))
            if objects.put(old_name, row.raw):
                objects.remove(name)
                moved += 1
    return moved
