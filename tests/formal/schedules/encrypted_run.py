"""A seeded schedule with a secret. After every line it looks at the KV blocks, and at all memory that others can read."""

import ctypes
import functools
from dataclasses import replace
from unittest import mock

import numpy as np

from kvledger.keys import OLD_SECRET
from kvledger.protocol import Kind
from kvledger.worker.memory import encryption, private_rows
from kvledger.worker.transfer import codec
from kvledger.worker.transfer.store.shared import SharedSource
from tests.formal.schedules.encrypted_store import EncryptedStore
from tests.formal.schedules.recorder import around
from tests.formal.schedules.run import EARLIER_OWNER, LATER_OWNER, MODES, Run
from tests.formal.schedules.store import BLOCKS, ENCRYPTED_KEYS, KV_BYTES, ROW_BYTES, block_of, kv


def _pieces(data) -> list[bytes]:
    return np.frombuffer(data, "V16").tolist()


@functools.cache
def _plain_pieces() -> frozenset[bytes]:
    """16 bytes of any block's KV. A compressed object has the even bytes as they are."""
    blocks = map(kv, range(1, BLOCKS + 1))
    return frozenset(piece for data in blocks for piece in _pieces(data + data[::2]))


class EncryptedRun(Run):
    modes = tuple(mode for mode in MODES if mode != "direct")
    row_bytes, batch_rows = ROW_BYTES + encryption.ENCRYPTION_BYTES, 3
    ends_at_a_finding = False
    """So a forgery that `decrypt` has let pass also shows what it does to the load's report."""
    _last_exposed = _last_blocks = b""
    _in_shared_memory = frozenset()
    """The addresses of the objects that the rank has found there."""

    def _keys_and_store(self):
        return ENCRYPTED_KEYS, EncryptedStore(self, self.rng.choice([0.01, 0.01, 0.05, 0.2]))

    def _settings(self):
        return replace(super()._settings(), compression="zstd" if self.store.compresses else "off")

    def _forms(self, kind, blocks):
        return tuple(self.store.forms[block] for block in blocks) if kind is Kind.LOAD else ()

    def _build(self, exits):
        encryption._library()  # its first call runs more lines, which would change the first schedule of a process
        super()._build(exits)
        self.turns.meddle, self.turns.watch = self.store.churn, self._watch

    def _patches(self):
        yield from super()._patches()
        yield mock.patch.object(private_rows, "PRIVATE_BYTES", self.rng.randint(1, self.batch_rows) * self.row_bytes)
        yield mock.patch.object(codec, "decrypt", self._decrypt)
        yield around(SharedSource, "in_place", self._in_place)

    def _decrypt(self, secret, key, encrypted, plain):
        """The trailer inside would hide some mistakes of the encryption, so the encryption is also checked alone."""
        block, size = block_of(key), encryption.decrypt(secret, key, encrypted, plain)
        if size and plain[:size].tobytes() != self.store.content(block):
            self.wrong(f"decrypt accepts bytes that nobody has encrypted for block {block}")
        self.seen[f"{'opened' if size else 'refused'} from {self._source(encrypted.ctypes.data)}"] += 1
        if size and self.store.forms[block].format == OLD_SECRET:
            self.seen["opened under the old secret"] += 1
        if size and block in self.store.compressed:
            self.seen["opened and decompressed"] += 1
        self.store.churn()  # right after the check a rewrite would do the most harm
        return size

    def _in_place(self, real, batch):
        found = real(batch)
        self._in_shared_memory |= {encrypted.ctypes.data for encrypted in found.values()}
        return found

    def _source(self, address):
        if address in self._in_shared_memory:
            return "shared memory"
        return "a get" if any(0 <= address - start < size for start, size in self.store.registered) else "a file"

    def _watch(self):
        """Most lines change nothing, so only changed memory is searched."""
        staging = [(area.buffer.data_ptr(), area.buffer.nbytes) for area in self.areas]
        exposed = b"".join([ctypes.string_at(*span) for span in {*staging, *self.store.registered}])
        if exposed != self._last_exposed:
            self._last_exposed = exposed
            if not _plain_pieces().isdisjoint(_pieces(exposed)):
                self.wrong("plain KV lies in memory that is registered or shared")
        blocks = ctypes.string_at(self._cache.data_ptr(), self._cache.nbytes)
        if blocks != self._last_blocks:
            self._last_blocks = blocks
            for block in range(1, BLOCKS + 1):
                if self.read(block) not in (kv(block), EARLIER_OWNER, LATER_OWNER, bytes(KV_BYTES)):
                    self.wrong(f"block {block} has unauthenticated bytes")
