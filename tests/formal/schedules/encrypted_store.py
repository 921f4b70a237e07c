"""The store of a seeded schedule with a secret. Besides the usual faults, it tries to get its own bytes into KV blocks.

It knows the plain text of every object. So each forgery has a right trailer, and only the cipher can stop it.
This module encrypts and decrypts by `docs/internals/formats.md`, and not with kvledger's `Cipher`.
"""

import ctypes
import functools
import random
import struct

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvledger.cipher import NONCE_BYTES, SALT_BYTES, TAG_BYTES
from kvledger.keys import CHECKED, ENCRYPTED, OLD_SECRET, Form
from kvledger.secret import Secret
from kvledger.worker.memory.checksum import make_checksum
from tests.formal.schedules.store import BLOCKS, ENCRYPTED_KEYS, SECRETS, Store, key_and_name, kv
from tests.support.zstd import compress

FORGERY_ODDS, OLD_SECRET_ODDS = 0.3, 0.3
PIECE_BYTES = 96
"""Takes the place of format 5's size, so that an object has three pieces."""
RANDOM_BYTES = SALT_BYTES + NONCE_BYTES
OWN_SECRET = Secret(b"the secret of whoever runs the store")


def forged_kv(block) -> bytes:
    """Differs from the block's KV in every second byte, and compresses as well."""
    return _xor(kv(block), b"\x01\x00" * len(kv(block)))


def damaged(data) -> bytes:
    """The first bit is flipped. A compressed object begins with the same byte as its KV."""
    return bytes([data[0] ^ 1]) + data[1:]


@functools.cache
def content(data, key, *, compressed, sums=True) -> bytes:
    """What an encrypted object has inside: this KV with its trailer. Anybody can compute the trailer."""
    checksum = make_checksum(ENCRYPTED_KEYS[CHECKED], 0, "on")
    row = np.frombuffer(data + bytes(checksum.trailer_bytes), np.uint8).copy()
    (checksum if sums else checksum.without_sums()).sign(row, key)
    return row[: compress(row) if compressed else len(row)].tobytes()


def _xor(first, second) -> bytes:
    return bytes(a ^ b for a, b in zip(first, second, strict=False))


def _cut(data, size) -> list[bytes]:
    return [data[begin : begin + size] for begin in range(0, len(data), size)]


def _each_piece(function, nonce, pieces) -> list[bytes]:
    """Calls `AESGCM.encrypt` or `AESGCM.decrypt` with each piece's nonce and associated data."""
    return [
        function(
            _xor(nonce, index.to_bytes(NONCE_BYTES, "big")),
            piece,
            struct.pack("<II", index, len(pieces)) if len(pieces) > 1 else None,
        )
        for index, piece in enumerate(pieces)
    ]


class EncryptedStore(Store):
    """Other engines have encrypted its objects, with or without compression, and some under the old secret.

    `compresses` says whether the rank under test compresses.
    """

    def __init__(self, run, number, odds, compresses):
        super().__init__(run, number, odds)
        blocks = range(1, BLOCKS + 1)
        self.keys, self.compresses = ENCRYPTED_KEYS[number], compresses
        self.compressed = {block for block in blocks if number != CHECKED and self.rng.random() < 0.4}
        self.forms = {block: self._draw_form(block) for block in blocks}
        self.rows: dict[int, int] = {}
        """For each block: the staging row of the rank's latest call."""
        self._piece_bytes = 1 << 20 if number == ENCRYPTED else PIECE_BYTES
        self._rewrite_odds = self.rng.choice([0, 0.1, 0.5])
        self._encrypted: dict[int, bytes] = {}
        self._forgeries: dict[int, list[bytes]] = {}
        self._arrived: dict[int, int] = {}
        """For each place in the rank's buffers: the block that a get has brought."""
        self._used: dict[bytes, bytes] = {}
        """For each salt and each nonce that the rank has used: the object."""

    def _draw_form(self, block):
        number = self.format if self.format == ENCRYPTED or block in self.compressed else CHECKED
        return Form(number + OLD_SECRET * (self.rng.random() < OLD_SECRET_ODDS))

    def _trailer_key(self, block, form):
        return form.written_keys(self.keys, [bytes([block])], shard=0, epoch="")[0]

    def content(self, block, data=None) -> bytes:
        """What the block's object has inside, or would have with other KV."""
        key = self._trailer_key(block, self.forms[block])
        return content(data or kv(block), key, compressed=block in self.compressed)

    def _encrypt(self, secret, block, plain) -> bytes:
        """The AES key comes from the code under test, because all engines of a fleet run the same wrong version."""
        _, name = key_and_name(block, self.format, self.forms[block])
        drawn = random.Random(name).randbytes(RANDOM_BYTES)
        aes = AESGCM(secret.cipher_key(drawn[:SALT_BYTES], name.encode()))
        pieces = _each_piece(aes.encrypt, drawn[SALT_BYTES:], _cut(plain, self._piece_bytes))
        return b"".join([*(piece[:-TAG_BYTES] for piece in pieces), drawn, *(piece[-TAG_BYTES:] for piece in pieces)])

    def right(self, block):
        if block not in self._encrypted:
            secret = SECRETS[self.forms[block].has_old_secret]
            self._encrypted[block] = self._encrypt(secret, block, self.content(block))
        return self._encrypted[block]

    def files(self, block):
        """A plain file is only ever damaged, and never forged."""
        if self.format == ENCRYPTED:
            right, wrong = super().files(block)
            return right, wrong + self.forgeries(block)
        right = self.content(block)
        return right, [right[:-9], bytes(len(right)), *[damaged(right)] * 4]

    # -- what the store does to objects --------------------------------------------

    def forgeries(self, block):
        if block not in self._forgeries:
            right, size = self.right(block), len(self.content(block))
            forged, key_stream = self.content(block, forged_kv(block)), _xor(right, self.content(block))
            flipped = bytearray(right)
            flipped[self.rng.randrange(size, len(right))] ^= 1  # in the salt, the nonce or a tag
            changed = _xor(forged, key_stream) + right[size:]  # decrypts to other KV with a right trailer
            unencrypted = content(forged_kv(block), self._trailer_key(block, self.forms[block]), compressed=False)
            swapped = self.right(block % BLOCKS + 1)
            of_another_secret = self._encrypt(OWN_SECRET, block, forged)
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
        """The store also rewrites objects in its own memory and in the rank's buffers, at any moment of a read."""
        if self.rng.random() < 0.2:
            super().churn()
        for block, data in self.objects.items():
            self._write(block, self._rewritten(block) or data)
        for address, block in self._arrived.items():
            if forgery := self._rewritten(block):
                self.damaged.add(block)  # the rank cannot tell where the object was changed
                ctypes.memmove(address, forgery, min(len(forgery), len(self.right(block))))

    def _rewritten(self, block):
        return self.rng.choice(self.forgeries(block)) if self.rng.random() < self._rewrite_odds else None

    def transfer(self, kind, key, address):
        transfer = super().transfer(kind, key, address)
        transfer.row = self.rows[transfer.block]
        return transfer

    def end(self, transfer):
        if transfer.kind == "get" and not transfer.late:
            self._arrived[transfer.address] = transfer.block
        super().end(transfer)

    def leave_alone(self, start, size):
        """The rank has read this buffer. A rewrite would now harm the buffer's next block, and not the earlier block."""
        self._arrived = {address: block for address, block in self._arrived.items() if not 0 <= address - start < size}

    def unregister(self, address):
        self.registered = [span for span in self.registered if span[0] != address]

    # -- what the rank puts ----------------------------------------------------------

    def is_right_put(self, block, data):
        """A save encrypts with the new secret, and may leave out the sum."""
        count = -(-(len(data) - RANDOM_BYTES) // (self._piece_bytes + TAG_BYTES))
        size = len(data) - RANDOM_BYTES - count * TAG_BYTES
        salt, nonce = data[size:][:SALT_BYTES], data[size:][SALT_BYTES:RANDOM_BYTES]
        if any(self._used.setdefault(part, data) != data for part in (salt, nonce)):
            self.run.wrong("two objects have the same salt or nonce")
        key, name = key_and_name(block, self.format, self.keys.form)
        pieces = map(bytes.__add__, _cut(data[:size], self._piece_bytes), _cut(data[size + RANDOM_BYTES :], TAG_BYTES))
        try:
            plain = b"".join(_each_piece(AESGCM(SECRETS[0].cipher_key(salt, name.encode())).decrypt, nonce, [*pieces]))
        except InvalidTag:
            return False
        self.run.seen["encrypted and compressed" if self.compresses else "encrypted"] += 1
        return plain in [content(kv(block), key, compressed=self.compresses, sums=sums) for sums in (True, False)]
