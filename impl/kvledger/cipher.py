"""Encrypts and authenticates objects with AES-256-GCM, and hides their names. Model: `Sealed`.

An encrypted object is the ciphertext, a random salt, a random nonce, and a tag for each *piece* of the ciphertext
(`docs/internals/formats.md`). A piece fits into the processor's cache, and a rank of another tensor parallel size decrypts
only the pieces with its heads. An object of format 4 is a single piece.

Each object has its own AES key, which depends on the salt and on the object's whole name. The random bytes come from the
kernel, so a fork or a restart repeats nothing.

Others can read and write the memory of encrypted bytes at any time. AES-GCM may look at a byte twice, so it never touches that
memory. Each piece goes through a buffer of this thread.
"""

import functools
import os
import struct
from collections.abc import Iterable, Sequence
from itertools import groupby
from operator import itemgetter, methodcaller
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvledger import labels
from kvledger.keys import ENCRYPTED, HIDDEN, KeySpace
from kvledger.runtime.scratch import MEMORY, Scratch, copy
from kvledger.secret import Secret

SALT_BYTES, NONCE_BYTES, TAG_BYTES = 20, 12, 16
ENCRYPTION_BYTES = SALT_BYTES + NONCE_BYTES + TAG_BYTES
"""What encryption adds to an object of one piece."""
PIECE_BYTES = 512 << 10
"""Part of format 5."""
DIGEST_BYTES = 24

_ONE_PIECE = f"kvl{ENCRYPTED}@"
_PLACE = struct.Struct("<II")

Range = tuple[int, int, int]
"""The address to which some plain bytes go, their size, and their offset in the object."""


class Shape(NamedTuple):
    """How an object of `size` plain bytes is cut into pieces."""

    size: int
    piece_bytes: int

    @classmethod
    def of(cls, key: str, size: int) -> "Shape":
        return cls(size, max(1, size) if key.startswith(_ONE_PIECE) else PIECE_BYTES)

    @classmethod
    def of_stored(cls, key: str, stored_bytes: int) -> "Shape | None":
        """None if no encrypted object has this size."""
        with_tags = stored_bytes - SALT_BYTES - NONCE_BYTES
        pieces = 1 if key.startswith(_ONE_PIECE) else -(-with_tags // (PIECE_BYTES + TAG_BYTES))
        shape = cls.of(key, with_tags - pieces * TAG_BYTES)
        return shape if shape.size > 0 and shape.stored_bytes == stored_bytes else None

    @property
    def pieces(self) -> int:
        return -(-self.size // self.piece_bytes)

    @property
    def stored_bytes(self) -> int:
        return self.size + SALT_BYTES + NONCE_BYTES + TAG_BYTES * self.pieces

    def needed_for(self, ranges: Sequence[Range]) -> list[range]:
        """The stored bytes that `Cipher.decrypt` reads for these ranges, in the fewest stretches."""
        pieces = [range(piece.begin, piece.begin + piece.size) for piece in _pieces_for(self, *_relative(ranges))]
        stretches: list[range] = []
        for one in (*pieces, range(self.size, self.stored_bytes)):
            is_joined = stretches and stretches[-1].stop == one.start
            stretches.append(range(stretches.pop().start, one.stop) if is_joined else one)
        return stretches


class _Piece(NamedTuple):
    """One piece that a read needs. The addresses are those of the read's ranges."""

    number: int
    begin: int
    size: int
    tag: slice
    """Where its tag lies in the bytes behind the ciphertext."""
    target: int | None
    """The address that gets the whole piece, if one does."""
    parts: tuple[Range, ...]
    """What else is wanted of it. An offset counts from the piece's beginning."""


@functools.lru_cache(maxsize=256)
def _pieces_for(shape: Shape, *ranges: Range) -> tuple[_Piece, ...]:
    """Cached, because each piece sweeps the interpreter out of the processor's cache. Raises ValueError."""
    wanted: dict[int, list[Range]] = {}
    for address, size, offset in ranges:
        if not 0 <= offset < offset + size <= shape.size:
            raise ValueError(f"{size} bytes from offset {offset} on are not within an object of {shape.size} bytes")
        for begin in range(offset - offset % shape.piece_bytes, offset + size, shape.piece_bytes):
            first, end = max(begin, offset), min(begin + shape.piece_bytes, offset + size)
            wanted.setdefault(begin, []).append((address + first - offset, end - first, first - begin))
    pieces = []
    for begin, parts in sorted(wanted.items()):
        index, size = begin // shape.piece_bytes, min(shape.piece_bytes, shape.size - begin)
        tag_at = SALT_BYTES + NONCE_BYTES + index * TAG_BYTES
        target = parts.pop()[0] if parts[-1][1] == size else None
        tag = slice(tag_at, tag_at + TAG_BYTES)
        pieces.append(_Piece(index, begin, size, tag, target, tuple(parts)))
    return tuple(pieces)


def _relative(ranges: Sequence[Range]) -> list[Range]:
    """With addresses that count from the first. They are then the same for all objects of a load."""
    return [(address - ranges[0][0], size, offset) for address, size, offset in ranges]


_encrypted, _plain = Scratch(), Scratch()


class Cipher:
    """Names, encrypts and decrypts the objects of one key space. Each `key` is one of that space. Thread-safe.

    The caller answers for the memory at all addresses. Plain bytes must lie in memory that nobody else can reach.
    """

    def __init__(self, keys: KeySpace) -> None:
        self._secret, *old = keys.memory_secrets
        self._old = old[0] if old else self._secret
        self._old_mark = keys.old_secret_mark

    def names(self, keys: Iterable[str]) -> list[str]:
        """The name of each object in the store's memory. The commands can still read its namespace and its shard."""
        names: list[str] = []
        # A lookup names each block of a prompt, so the loops over the keys run in C.
        for start, split_keys in groupby(map(methodcaller("rpartition", "@"), keys), itemgetter(0)):
            blocks = map(itemgetter(2), split_keys)
            if start.startswith(_ONE_PIECE):  # these keys are hidden already
                names += map(f"{start}@".__add__, blocks)
            elif not self._old_mark:
                names += _hidden(self._secret, start, blocks)
            else:
                for is_old, alike in groupby(blocks, self._is_old):
                    unmarked = map(methodcaller("removesuffix", self._old_mark), alike)
                    names += _hidden(self._old if is_old else self._secret, start, unmarked)
        return names

    def encrypt(self, key: str, name: str, source: int, size: int, target: int) -> int:
        """Write the encrypted object to `target`, and return its size."""
        shape, footer = Shape.of(key, size), bytearray(os.urandom(SALT_BYTES + NONCE_BYTES))
        (aes, nonce), pieces = self._start(key, name, bytes(footer)), shape.pieces
        plain = MEMORY[source : source + size]
        address, scratch = _encrypted.of(shape.piece_bytes + TAG_BYTES)
        for index, begin in enumerate(range(0, size, shape.piece_bytes)):
            piece = plain[begin : begin + shape.piece_bytes]
            aes.encrypt_into(_nonce(nonce, index), piece, _place(index, pieces), scratch[: len(piece) + TAG_BYTES])
            copy(target + begin, address, len(piece))
            footer += scratch[len(piece) : len(piece) + TAG_BYTES]
        MEMORY[target + size : target + size + len(footer)] = footer
        return size + len(footer)

    def decrypt(self, key: str, name: str, source: int, shape: Shape, ranges: Sequence[Range]) -> bool:
        """`DmaAnything`: whether these ranges of the object at `source` are authentic. If not, nobody may use their bytes.

        A whole object may be decrypted where it lies.
        """
        footer = bytes(MEMORY[source + shape.size : source + shape.stored_bytes])
        (aes, nonce), pieces, base = self._start(key, name, footer), shape.pieces, ranges[0][0]
        address, scratch = _encrypted.of(shape.piece_bytes + TAG_BYTES)
        for index, begin, size, tag, whole, parts in _pieces_for(shape, *_relative(ranges)):
            copy(address, source + begin, size)
            scratch[size : size + TAG_BYTES] = footer[tag]  # where the library looks for it
            plain = _plain.of(size)[0] if whole is None else base + whole
            into = MEMORY[plain : plain + size]
            try:
                aes.decrypt_into(_nonce(nonce, index), scratch[: size + TAG_BYTES], _place(index, pieces), into)
            except InvalidTag:
                return False
            for target, length, offset in parts:
                copy(base + target, plain + offset, length)
        return True

    def decrypt_whole(self, key: str, name: str, source: int, stored_bytes: int, target: int) -> int:
        """The size of the plain object, or 0 if these bytes are not authentic."""
        shape = Shape.of_stored(key, stored_bytes)
        return shape.size if shape and self.decrypt(key, name, source, shape, [(target, shape.size, 0)]) else 0

    def _is_old(self, key: str) -> bool:
        return bool(self._old_mark) and self._old_mark in key

    def _start(self, key: str, name: str, footer: bytes) -> tuple[AESGCM, int]:
        """The object's AES key, and the nonce of its first piece."""
        secret = self._old if self._is_old(key) else self._secret
        nonce = int.from_bytes(footer[SALT_BYTES : SALT_BYTES + NONCE_BYTES], "big")
        return AESGCM(secret.cipher_key(footer[:SALT_BYTES], name.encode())), nonce


def _hidden(secret: Secret, start: str, blocks: Iterable[str]) -> Iterable[str]:
    """The names of format 5 for keys that differ only in their last field."""
    space = start.rsplit("@", 2)[0]
    digests = secret.hide_blocks(space, map(str.encode, blocks))
    endings = map(bytes.hex, map(itemgetter(slice(DIGEST_BYTES)), digests))
    unlabelled, label = labels.split(space)
    if label.customer:
        start = unlabelled + label.keyed(secret).field + start.removeprefix(space)
    return map(f"kvl{HIDDEN}@{start.partition('@')[2]}@{secret.fingerprint}".__add__, endings)


def _nonce(first: int, index: int) -> bytes:
    return (first ^ index).to_bytes(NONCE_BYTES, "big")


def _place(index: int, pieces: int) -> bytes | None:
    """A piece's associated data, so that nobody can move it or cut it off. The nonce will not do: the store can change that."""
    return _PLACE.pack(index, pieces) if pieces > 1 else None
