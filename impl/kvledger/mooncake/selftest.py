"""The start-up self-test: one small object is put, asked for, read, compared and removed, before any request is served.

A store whose master answers may still accept nothing, and a cache that never holds anything looks like a cold one. What
is found here is found once per engine, with a remedy; what happens later is told by `faults.py`.
This test needs no KV cache, so `kvledger doctor` runs it too. `worker/selftest.py` tests the transfers of each rank.
"""

import ctypes
import logging
import mmap
import secrets
import time

from kvledger.errors import StoreError
from kvledger.keys import TEST_GROUP, KeySpace
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import Code, describe, is_missing, is_no_space
from kvledger.runtime.background import LateError, call_within
from kvledger.runtime.clock import running_time
from kvledger.runtime.times import DEAD_OWNER_S, SELF_TEST_TIMEOUT_S

logger = logging.getLogger(__name__)

RETRY_FOR_S = 2.0
RETRY_PAUSE_S = 0.25
OBJECT_BYTES = 4096
MARK = f"r0@g{TEST_GROUP}@"
"""Stands behind the prefix in the keys of these objects. Only hex digits may follow."""

UNREACHABLE = (
    "the master answers, but this host does not reach the memory that it names: on the host of each storage node, TCP ports "
    "15000 to 17000 must be open, and local_hostname an address that leads there from here, if it is set. Or some hosts use IPv6 "
    "and others IPv4: set MC_USE_IPV6=1 in every process that joins the store, or in none. All processes need the same protocol"
)
_REMEDIES: dict[int, str] = {
    Code.SEGMENT_NOT_FOUND: "no process gives the store memory: start a storage node, or set global_segment_size",
    Code.NO_AVAILABLE_HANDLE: "if no process gives the store memory, start a storage node, or set global_segment_size",
    Code.TENANT_QUOTA_EXCEEDED: "the master lists the quotas at /api/v1/tenant_quotas",
    Code.TENANT_NOT_REGISTERED: "register the tenant with the master, or correct tenant_id",
    Code.TRANSFER_FAIL: UNREACHABLE,
    Code.LEASE_EXPIRED: "raise the master's --default_kv_lease_ttl",
    Code.RPC_FAIL: "the master does not answer: see its log, and whether master_server_address is right",
    Code.RPC_TIMEOUT: "the master does not answer in time: see its log and the network",
}


def remedy_for(code: int) -> str:
    """What an unexpected answer means at start, and what to do."""
    return f"{describe(code)}; {_REMEDIES.get(code, 'see the logs of the master and of the memory owners')}"


def self_test(client: StoreClient, keys: KeySpace, *, timeout_s: float = SELF_TEST_TIMEOUT_S) -> bool:
    """Put, ask for, get, compare and remove an object of 4 KiB under `keys`' prefix. Leaves nothing behind.

    A store without space is asked again for two seconds, because it may be about to evict. Then it is warned of, no more:
    full is the normal state of a cache, and a full store costs hits only. False then; True if the object was kept.

    Raises:
        StoreError: which of the steps failed, with its code and what to do; also if all has not ended in `timeout_s`.
    """
    test = _Test(client, keys)
    try:
        return call_within("kvledger-selftest", test.run, timeout_s)
    except LateError as late:
        raise test.failure(None, f"{late}; {UNREACHABLE}") from None
    except StoreError:
        raise
    except Exception as error:
        raise test.failure(None, f"{type(error).__name__}: {error!s:.300}; {UNREACHABLE}") from error


class _Test:
    """Runs in its own thread, because a call may never return. That thread keeps the memory alive."""

    def __init__(self, client: StoreClient, keys: KeySpace) -> None:
        self._client = client
        self._keys = keys
        self._memory = mmap.mmap(-1, 2 * OBJECT_BYTES)  # RDMA registers whole pages, so nothing else may share them
        self._memory[:OBJECT_BYTES] = secrets.token_bytes(OBJECT_BYTES)
        self._base = ctypes.addressof(ctypes.c_char.from_buffer(self._memory))
        self._step = "register"
        self._is_worth_retrying = False

    def run(self) -> bool:
        self._client.register(self._base, len(self._memory))
        deadline = running_time() + DEAD_OWNER_S
        try:
            while True:
                try:
                    return self._attempt(f"{self._keys.prefix()}{MARK}{secrets.token_hex(8)}")
                except StoreError:
                    if not self._is_worth_retrying or running_time() >= deadline:
                        raise
                time.sleep(RETRY_PAUSE_S)
        finally:
            self._client.unregister(self._base)

    def _attempt(self, key: str) -> bool:
        self._is_worth_retrying = False
        try:
            self._step = "put"
            answer = self._put(key)
            if len(answer) == 1 and is_no_space(answer[0]):
                logger.warning("kvledger: self-test (put): %s", remedy_for(answer[0]))
                return False
            self._expect(0, answer)
            self._step = "exist"
            self._expect(1, self._client.exists([key]))
            self._step = "get"
            self._expect(OBJECT_BYTES, self._client.get([key], [[self._base + OBJECT_BYTES]], [[OBJECT_BYTES]]))
            self._step = "compare"
            if self._memory[:OBJECT_BYTES] != self._memory[OBJECT_BYTES:]:
                raise self.failure(None, "the bytes read are not the bytes put; do not use this store")
        finally:
            removed = self._client.remove([key])  # a removal by prefix would make the master search all its keys
        self._step = "remove"
        self._expect(0, removed)
        return True

    def _put(self, key: str) -> list[int]:
        deadline = running_time() + RETRY_FOR_S
        while True:
            answer = self._client.put([key], [[self._base]], [[OBJECT_BYTES]])
            if len(answer) != 1 or not is_no_space(answer[0]) or running_time() >= deadline:
                return answer
            time.sleep(RETRY_PAUSE_S)

    def _expect(self, wanted: int, answer: list[int]) -> None:
        if answer == [wanted]:
            return
        # The transfer found nobody, the object has left with its owner, or this process stood still during its read.
        self._is_worth_retrying = any(
            code in (0, Code.TRANSFER_FAIL, Code.LEASE_EXPIRED) or is_missing(code) for code in answer
        )
        if len(answer) != 1 or answer[0] >= 0:
            raise self.failure(None, f"answered {answer!r:.100} where [{wanted}] was due; use a supported Mooncake")
        raise self.failure(answer[0], remedy_for(answer[0]))

    def failure(self, code: int | None, remedy: str) -> StoreError:
        return StoreError(f"self-test ({self._step})", code, remedy)
