"""The old store of an upgrade, as a read-only tier. That store may be dead, frozen or absent at any time."""

import ctypes
import sys
from collections.abc import Callable, Sequence
from errno import ENOENT

from kvledger.errors import StoreError
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code, describe, is_indeterminate, is_missing, is_store_down
from kvledger.mooncake.host.addresses import master_answers
from kvledger.mooncake.ssd_parts import PartReader
from kvledger.settings.storage import Storage
from kvledger.tiers.interface import Answer, Rows, Tier

Join = Callable[[Storage], StoreClient]


class OldStore(Tier):
    name = "old store"
    setting = "master_server_address"
    is_disk = False
    is_writable = False

    def __init__(self, storage: Storage, join: Join) -> None:
        self.place = str(storage.master)
        self._storage = storage
        self._settings = storage.settings
        self._join = join
        self._client: StoreClient | None = None
        self._buffers = PartReader(sys.maxsize, storage.settings.quarantine_s)

    def open(self) -> list[str]:
        """A plain socket asks first, because a set-up that fails stops every thread of the process for seconds."""
        if not master_answers(self.place, self._settings.lookup_timeout_s):
            raise ConnectionError("its master does not answer")
        if self._buffers.quarantined_bytes() >= self._settings.staging_bytes:
            raise ConnectionError("its failed reads hold too much memory")
        self._client = self._client or self._join(self._storage)
        return []

    def has_each(self, keys: Sequence[str]) -> list[bool]:
        return [answer == 1 for answer in self._ask(lambda client: client.exists(list(keys)))]

    def read_each(self, keys: Sequence[str], rows: Rows) -> list[Answer]:
        """Mooncake may write after a failed call has returned. So it writes into a buffer that can go to quarantine."""
        size = rows.size << (len(keys) - 1).bit_length()  # few different sizes, so that buffers are used again
        if (buffer := self._buffers.take(self._joined(), size)) is None:
            raise StoreError("register", None, "the memory for reads was refused; raise the limit of locked memory")
        pointers = [[buffer.address + number * rows.size] for number in range(len(keys))]
        outcome = Code.TRANSFER_FAIL
        try:
            codes = self._ask(lambda client: client.get(list(keys), pointers, [[rows.size]] * len(keys)))
            outcome = Code.OK
            for number, code in enumerate(codes):
                ctypes.memmove(rows.address(number), pointers[number][0], min(max(code, 0), rows.size))
        finally:
            self._buffers.give_back(buffer, outcome)
        return [self._answer(key, code, rows) for key, code in zip(keys, codes, strict=True)]

    def _answer(self, key: str, code: int, rows: Rows) -> Answer:
        """A damaged object gets a size that fails the caller's check."""
        if code >= 0 or code == Code.CHECKSUM_MISMATCH:
            return max(code, 0)
        size = self._joined().locate([key])[0].size if code == Code.INVALID_PARAMS else 0
        return size if size > rows.size else OSError(ENOENT if is_missing(code) else code, describe(code))

    def remove(self, key: str) -> None:
        self._ask(lambda client: client.remove([key]))

    def close(self, timeout_s: float) -> None:
        if self._client is not None:
            self._client.close(timeout_s)

    def _joined(self) -> StoreClient:
        if self._client is None:
            raise ConnectionError("no answer since the start")
        return self._client

    def _ask(self, question: Callable[[StoreClient], list[int]]) -> list[int]:
        try:
            codes = question(self._joined())
        except Exception as error:
            raise ConnectionError(str(error) or type(error).__name__) from error
        for code in set(codes):
            if is_store_down(code) or is_indeterminate(code):
                raise ConnectionError(describe(code))
        return codes
