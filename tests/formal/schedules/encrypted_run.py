"""Seeded schedules with a secret. After every line they look at the KV blocks, and at all memory that others can read."""

import ctypes
import functools
from unittest import mock

import numpy as np

from kvledger import cipher
from kvledger.keys import CHECKED, COMPRESSED, ENCRYPTED
from kvledger.local_store import encrypted_memory
from kvledger.mooncake import encrypted
from kvledger.mooncake.buffers import Buffers
from kvledger.protocol import Kind
from tests.formal.schedules.encrypted_store import PIECE_BYTES, EncryptedStore, damaged
from tests.formal.schedules.recorder import around
from tests.formal.schedules.run import EARLIER_OWNER, LATER_OWNER, MODES, Run
from tests.formal.schedules.store import BLOCKS, KV_BYTES, PLACE_BYTES, ROW_BYTES, block_of, kv


def _samples(data) -> list[bytes]:
    return np.frombuffer(data, "V16").tolist()


@functools.cache
def _plain_samples() -> frozenset[bytes]:
    """16 bytes of any block's KV. A compressed object has the even bytes as they are."""
    blocks = map(kv, range(1, BLOCKS + 1))
    return frozenset(sample for data in blocks for sample in _samples(data + data[::2]))


def _is_within(address, spans):
    return any(0 <= address - start < size for start, size in spans)


class WatchedAes:
    """The library's cipher. It may read a byte twice, also of its own output, which no schedule could interrupt."""

    def __init__(self, run, real, key):
        self._run, self._aes = run, real(key)

    def __getattr__(self, name):
        def call(nonce, source, associated, target):
            addresses = [np.frombuffer(one, np.uint8).ctypes.data for one in (source, target)]
            if any(_is_within(address, self._run.outside()) for address in addresses):
                self._run.wrong("AES-GCM works in memory that others can write")
            return getattr(self._aes, name)(nonce, source, associated, target)

        return call


class EncryptedRun(Run):
    """The default: the store's memory is encrypted in pieces, and the disk tier is plain."""

    modes = tuple(mode for mode in MODES if mode != "direct")
    batch_rows, folder_odds = 3, 0.3
    ends_at_a_finding = False
    """So a forgery that the cipher has let pass also shows what it does to the load's report."""
    _last_exposed = _last_blocks = b""

    def _keys_and_store(self):
        compresses = self.rng.random() < 0.4
        number = self._format(compresses)
        store = EncryptedStore(self, number, self.rng.choice([0.01, 0.01, 0.05, 0.2]), number == COMPRESSED)
        return store.keys, store

    def _format(self, compresses):
        return COMPRESSED if compresses else CHECKED

    def _forms(self, kind, blocks):
        return tuple(self.store.forms[block] for block in blocks) if kind is Kind.LOAD else ()

    def _build(self, exits):
        super()._build(exits)
        self.turns.meddle, self.turns.watch = self.store.churn, self._watch

    def _patches(self):
        """The small sizes give an object several pieces, divide some calls, and let the shared file run full."""
        cipher._pieces_for.cache_clear()  # or a seed's lines would depend on earlier runs
        yield from super()._patches()
        yield mock.patch.object(cipher, "PIECE_BYTES", PIECE_BYTES)
        yield mock.patch.multiple(
            encrypted, LEAST_BUFFER_BYTES=PLACE_BYTES, CALL_BYTES=self.rng.choice([2, 16]) * PLACE_BYTES
        )
        yield mock.patch.object(encrypted_memory, "FILE_BYTES", 0)
        yield mock.patch.object(cipher, "AESGCM", functools.partial(WatchedAes, self, cipher.AESGCM))
        yield around(cipher.Cipher, "decrypt", self._decrypt)
        yield around(encrypted.EncryptedClient, "get", self._get)
        yield around(encrypted.Transit, "put", self._put)
        yield around(Buffers, "take", self._take_buffer)
        yield around(Buffers, "give_back", self._give_buffer_back)

    def _get(self, real, keys, pointers, sizes):
        self.store.rows |= {block_of(key): row for key, (row,) in zip(keys, pointers, strict=True)}
        return real(keys, pointers, sizes)

    def _put(self, real, keys, pointers, *rest):
        self.store.rows |= dict(zip(map(block_of, keys), pointers, strict=True))
        return real(keys, pointers, *rest)

    def _take_buffer(self, real, size):
        buffer = real(size)
        if buffer and any(0 <= one.address - buffer.address < buffer.size for one in self.store.moving):
            self.wrong("a buffer is taken while a transfer uses it")
        return buffer

    def _give_buffer_back(self, real, buffer, code):
        self.store.leave_alone(buffer.address, buffer.size)
        real(buffer, code)

    def _decrypt(self, real, key, name, source, shape, ranges):
        """The trailer inside would hide some mistakes of the cipher, so the cipher is also checked alone."""
        block, is_authentic = block_of(key), real(key, name, source, shape, ranges)
        content = self.store.content(block)
        if is_authentic and any(ctypes.string_at(at, size) != content[skip:][:size] for at, size, skip in ranges):
            self.wrong(f"the cipher accepts bytes that nobody has encrypted for block {block}")
        self.seen[f"{'opened' if is_authentic else 'refused'} from {self._source(source)}"] += 1
        if is_authentic and self.store.forms[block].has_old_secret:
            self.seen["opened under the old secret"] += 1
        if is_authentic and block in self.store.compressed:
            self.seen["opened and decompressed"] += 1
        self.store.churn()  # right after the check a rewrite would do the most harm
        return is_authentic

    def _source(self, address):
        if _is_within(address, self.store.registered):
            return "a get"
        return "shared memory" if _is_within(address, self._store_memory()) else "a file"

    def _store_memory(self):
        """Where the rank has mapped it."""
        view = self.shared and self.shared._view
        return [(begin + shift, end - begin) for begin, end, shift in view._stretches] if view else []

    def _exposed(self):
        """The rank's own memory that is registered, or shared with the daemon."""
        file = self.shared and self.shared._staging
        return [*self.store.registered, *([(file.address, file.size)] if file else [])]

    def outside(self):
        return self._exposed() + self._store_memory()

    def _watch(self):
        """Most lines change nothing, so only changed memory is searched."""
        exposed = b"".join([ctypes.string_at(address, size // 16 * 16) for address, size in self._exposed()])
        if exposed != self._last_exposed:
            self._last_exposed = exposed
            if not _plain_samples().isdisjoint(_samples(exposed)):
                self.wrong("plain KV lies in memory that is registered or shared")
        blocks = ctypes.string_at(self._cache.data_ptr(), self._cache.nbytes)
        if blocks != self._last_blocks:
            self._last_blocks = blocks
            for block in range(1, BLOCKS + 1):
                if self.read(block) not in (kv(block), EARLIER_OWNER, LATER_OWNER, bytes(KV_BYTES), self._early(block)):
                    self.wrong(f"block {block} has unauthenticated bytes")

    def _early(self, block):
        """A CPU takes the sum of a plain file while it copies the file into its block, and clears the block if that is wrong."""
        return damaged(kv(block)) if self.has_folder else None


class SecretFileRun(EncryptedRun):
    """With `secret_file`: an object is one piece, and others can forge the files of the disk tier, too."""

    row_bytes, folder_odds = ROW_BYTES + cipher.ENCRYPTION_BYTES, 0.5

    def _format(self, _compresses):
        return ENCRYPTED

    def _early(self, _block):
        return None
