"""What Mooncake's result codes mean, and which of them prove that no byte can move any more.

What may live here: facts about codes. `exists`, `put` and `get` answer one number per key: put 0, get the bytes read,
exists 1 or 0; below zero a code of this table. Invariant: a code that this table does not know is indeterminate.
"""

from enum import IntEnum
from typing import Self


class Code(IntEnum):
    """The codes that kvledger can meet (Mooncake 0.3.13), and one of its own."""

    meaning: str

    def __new__(cls, number: int, meaning: str = "") -> Self:
        code = int.__new__(cls, number)
        code._value_, code.meaning = number, meaning
        return code

    OK = 0, "done"
    INTERNAL_ERROR = -1, "internal error in the store client"
    BUFFER_OVERFLOW = -10, "a buffer is full; for a disk, raise the owner's MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES"
    SEGMENT_NOT_FOUND = -101, "no segment is mounted: the store has no memory"
    SEGMENT_ALREADY_EXISTS = -102, "the segment is mounted already"
    CLIENT_NOT_FOUND = -103, "the master does not know this client (any more)"
    NO_AVAILABLE_HANDLE = (
        -200,
        (
            "no free piece of memory is large enough for the object. The store may be full of objects that are in use, "
            "have no storage node, or have its free memory in small pieces between smaller objects. Add memory, or give "
            "models with very different object sizes a store each"
        ),
    )
    INVALID_KEY = -400, "the key is not allowed"
    WRITE_FAIL = -500, "the write failed"
    INVALID_PARAMS = -600, "wrong arguments, or a buffer smaller than the object"
    ILLEGAL_CLIENT = -601, "another client owns this write"
    INVALID_WRITE = -700, "the write is not allowed now"
    INVALID_READ = -701, "the read is not allowed now"
    INVALID_REPLICA = -702, "the replica cannot be used"
    REPLICA_IS_NOT_READY = -703, "another client is still writing the object"
    OBJECT_NOT_FOUND = -704, "the object is not in the store"
    OBJECT_ALREADY_EXISTS = -705, "the object is in the store already"
    OBJECT_HAS_LEASE = (
        -706,
        (
            "a read from an owner's disk took too long (5 s by default), so check that disk; "
            "or a reader still holds the object, so remove it later"
        ),
    )
    LEASE_EXPIRED = -707, "the read took longer than the key lease; the bytes are not proven"
    OBJECT_HAS_REPLICATION_TASK = -708, "the object is being copied"
    REPLICA_IS_GONE = -712, "the segment that held the object is gone"
    TRANSFER_FAIL = -800, "the client stopped waiting for the transfer; bytes may still be moving"
    CHECKSUM_MISMATCH = -801, "the bytes read are not the bytes stored"
    RPC_FAIL = -900, "the master did not answer"
    RPC_TIMEOUT = -901, "the master did not answer in time"
    UNAVAILABLE_IN_CURRENT_STATUS = -1010, "the master is not serving now"
    UNAVAILABLE_IN_CURRENT_MODE = -1011, "the master does not offer this operation"
    FILE_NOT_FOUND = -1100, "the object's file is gone from its owner's disk; the object is removed and computed again"
    FILE_OPEN_FAIL = -1101, "the object's file on its owner's disk cannot be opened; it is removed and computed again"
    FILE_READ_FAIL = (
        -1102,
        "the object's file on its owner's disk is cut off or unreadable; it is removed and computed again",
    )
    UNABLE_OFFLOAD = -1300, "the master keeps no objects on disks"
    TENANT_QUOTA_EXCEEDED = (
        -1700,
        "the object does not fit into the tenant's quota, whatever memory is free; if this lasts, raise the quota",
    )
    TENANT_NOT_REGISTERED = -1701, "the master does not know the tenant"
    CLIENT_CLOSED = -10_001, "kvledger's client is closed; nothing was sent"


BAD_FILE = frozenset({Code.FILE_NOT_FOUND, Code.FILE_OPEN_FAIL, Code.FILE_READ_FAIL})
"""An owner reads all files of a get before it sends a byte, so one bad file fails the whole get."""

# Decided before any transfer starts, or after it has ended for good: the master's own answers, argument checks, the
# checks that follow a read. RPC_TIMEOUT is not here: an SSD read between two stores can answer it half way.
_FINAL = frozenset(
    {
        Code.BUFFER_OVERFLOW,
        Code.SEGMENT_NOT_FOUND,
        Code.NO_AVAILABLE_HANDLE,
        Code.INVALID_PARAMS,
        Code.INVALID_REPLICA,
        Code.REPLICA_IS_NOT_READY,
        Code.OBJECT_NOT_FOUND,
        Code.OBJECT_ALREADY_EXISTS,
        Code.LEASE_EXPIRED,
        Code.CHECKSUM_MISMATCH,
        Code.RPC_FAIL,
        Code.TENANT_QUOTA_EXCEEDED,
        Code.TENANT_NOT_REGISTERED,
        Code.CLIENT_CLOSED,
        *BAD_FILE,
    }
)
_NO_SPACE = frozenset({Code.NO_AVAILABLE_HANDLE, Code.TENANT_QUOTA_EXCEEDED})
_MISSING = frozenset({Code.OBJECT_NOT_FOUND, Code.REPLICA_IS_GONE, Code.REPLICA_IS_NOT_READY})
_STORE_DOWN = frozenset({Code.RPC_FAIL, Code.RPC_TIMEOUT, Code.UNAVAILABLE_IN_CURRENT_STATUS})


def is_final(code: int) -> bool:
    """Whether nothing moves any more: success, or a failure that was decided outside a transfer."""
    return code >= 0 or code in _FINAL


def is_indeterminate(code: int) -> bool:
    """Whether bytes may still be moving after the call: -800, and every code that is not known to be final."""
    return not is_final(code)


def is_no_space(code: int) -> bool:
    """Whether the store refused a put for want of room: try again later, under backoff."""
    return code in _NO_SPACE


def is_missing(code: int) -> bool:
    """Whether the object cannot be read because it is not (or not yet) there. For a cache: a miss."""
    return code in _MISSING


def is_store_down(code: int) -> bool:
    """Whether the master did not answer: what a circuit breaker counts."""
    return code in _STORE_DOWN


def describe(code: int) -> str:
    """Name, number and plain meaning, for messages and logs."""
    if code > 0:
        return f"{code} bytes"
    try:
        known = Code(code)
    except ValueError:
        return f"unknown code {code}"
    return f"{known.name} ({code}): {known.meaning}"
