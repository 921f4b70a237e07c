"""The store of a seeded schedule with a secret. Besides the usual faults, it tries to get its own bytes into KV blocks.

It knows the plain text of every object. So each forgery has a right trailer, and only the encryption can stop it.
"""

import ctypes
import functools
import random

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvledger.keys import ENCRYPTED, OLD_SECRET, Form
from kvledger.secret import Secret
from kvledger.worker.memory.checksum import make_checksum
from kvledger.worker.memory.compression import pack
from kvledger.worker.memory.encryption import ENCRYPTION_BYTES, NONCE_BYTES, SALT_BYTES, TAG_BYTES
from tests.formal.schedules.store import BLOCKS, ENCRYPTED_KEYS, Store, encrypted_key, kv

FORGERY_ODDS, OLD_SECRET_ODDS = 0.3, 0.3
OWN_SECRET = Secret(b"the secret of whoever runs the store")


def forged_kv(block) -> bytes:
    """Differs from the block's KV in every second byte, and compresses as well."""
    return _xor(kv(block), b"\x01\x00" * len(kv(block)))


@functools.cache
def content(data, key, *, compressed) -> bytes:
    """What an encrypted object has inside: this KV with its trailer. Anybody can compute the trailer."""
    checksum = make_checksum(ENCRYPTED_KEYS, 0, "on")
    row = np.frombuffer(data + bytes(checksum.trailer_bytes), np.uint8).copy()
    checksum.sign(row, key)
    return row[: pack(row) if compressed else len(row)].tobytes()


def _xor(first, second) -> bytes:
    return bytes(a ^ b for a, b in zip(first, second, strict=False))


def _encrypt(secret, key, plain) -> bytes:
    """The AES key comes from the code under test, because all engines of a fleet run the same wrong version."""
    seeded = random.Random(key)
    salt, nonce = seeded.randbytes(SALT_BYTES), seeded.randbytes(NONCE_BYTES)
    encrypted = AESGCM(secret.cipher_key(salt, key.encode())).encrypt(nonce, plain, None)
    return encrypted[:-TAG_BYTES] + salt + nonce + encrypted[-TAG_BYTES:]


def _parts(encrypted) -> tuple[bytes, bytes, bytes, bytes]:
    """The ciphertext, the salt, the nonce and the tag."""
    end = encrypted[-ENCRYPTION_BYTES:]
    return encrypted[:-ENCRYPTION_BYTES], end[:SALT_BYTES], end[SALT_BYTES:-TAG_BYTES], end[-TAG_BYTES:]


class EncryptedStore(Store):
    """Other engines have encrypted its objects, with or without compression, and some under the old secret."""

    def __init__(self, run, odds):
        super().__init__(run, ENCRYPTED, odds)
        blocks = range(1, BLOCKS + 1)
        self.compresses = self.rng.random() < 0.4
        """Whether the rank under test compresses."""
        self.forms = {block: Form(OLD_SECRET if self.rng.random() < OLD_SECRET_ODDS else ENCRYPTED) for block in blocks}
        self.compressed = {block for block in blocks if self.rng.random() < 0.4}
        self._rewrite_odds = self.rng.choice([0, 0.1, 0.5])
        self._encrypted: dict[int, bytes] = {}
        self._forgeries: dict[int, list[bytes]] = {}
        self._arrived: dict[int, int] = {}
        """For each row of the rank: the block that a get has brought last."""
        self._used: dict[bytes, bytes] = {}
        """For each salt and each nonce that the rank has used: the object."""

    def _key(self, block):
        return encrypted_key(block, self.forms[block])

    def content(self, block, data=None) -> bytes:
        """What the block's object has inside, or would have with other KV."""
        return content(data or kv(block), self._key(block), compressed=block in self.compressed)

    def right(self, block):
        if block not in self._encrypted:
            secret = ENCRYPTED_KEYS.secret_of(self.forms[block])
            self._encrypted[block] = _encrypt(secret, self._key(block), self.content(block))
        return self._encrypted[block]

    # -- what the store does to objects --------------------------------------------

    def forgeries(self, block):
        if block not in self._forgeries:
            right, forged = self.right(block), self.content(block, forged_kv(block))
            key_stream = _xor(right, self.content(block))
            flipped = bytearray(right)
            flipped[-self.rng.randint(1, ENCRYPTION_BYTES)] ^= 1  # in the salt, the nonce or the tag
            changed = _xor(forged, key_stream) + right[-ENCRYPTION_BYTES:]  # decrypts to other KV with a right trailer
            unencrypted = content(forged_kv(block), self._key(block), compressed=False)
            swapped = self.right(block % BLOCKS + 1)
            of_another_secret = _encrypt(OWN_SECRET, self._key(block), forged)
            # The forgeries that could change an answer come more often.
            self._forgeries[block] = [*[changed, unencrypted] * 3, swapped, swapped, of_another_secret, bytes(flipped)]
        return self._forgeries[block]

    def add(self, block):
        if self.rng.random() < FORGERY_ODDS:
            self.damaged.add(block)
            self._hold(block, self.rng.choice(self.forgeries(block)))
        else:
            super().add(block)

    def churn(self):
        """The store also rewrites objects in its own memory and in the rank's registered rows, at any moment of a read."""
        if self.rng.random() < 0.2:
            super().churn()
        for block, data in self.objects.items():
            self._write(block, self._rewritten(block) or data)
        for address, block in self._arrived.items():
            if forgery := self._rewritten(block):
                self.damaged.add(block)  # the rank cannot tell where the object was changed
                ctypes.memmove(address, forgery, len(forgery))

    def _rewritten(self, block):
        return self.rng.choice(self.forgeries(block)) if self.rng.random() < self._rewrite_odds else None

    def begin(self, transfers):
        for transfer in transfers:  # a rewrite of this row would now harm the new block, and not the earlier block
            self._arrived.pop(transfer.address, None)
        super().begin(transfers)

    def end(self, transfer):
        if transfer.kind == "get":
            self._arrived[transfer.address] = transfer.block
        super().end(transfer)

    # -- what the rank puts ----------------------------------------------------------

    def is_right_put(self, block, data):
        """A save encrypts with the new secret."""
        ciphertext, salt, nonce, tag = _parts(data)
        if any(self._used.setdefault(part, data) != data for part in (salt, nonce)):
            self.run.wrong("two objects have the same salt or nonce")
        key = encrypted_key(block, ENCRYPTED_KEYS.form)
        try:
            plain = AESGCM(ENCRYPTED_KEYS.secrets[0].cipher_key(salt, key.encode())).decrypt(
                nonce, ciphertext + tag, None
            )
        except InvalidTag:
            return False
        self.run.seen["encrypted and compressed" if self.compresses else "encrypted"] += 1
        return plain == content(kv(block), key, compressed=self.compresses)
