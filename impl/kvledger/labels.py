"""A *label* says whose a block is, when it expires, and whether it may reach a disk. It is a field of the block's keys.

So a key alone tells any process what to remove, and there is no index that could be lost or disagree with a tier. A *customer*
is a `cache_salt`. A block that has no customer, no deadline and no objection to disks has no label.

In a key, the label follows the tenant: `[_cCUSTOMER][_dBEGIN-DEADLINE][_mem]`. In a block's name, it follows the hash.
"""

import hashlib
import re
import struct
from functools import lru_cache
from itertools import groupby
from operator import methodcaller
from typing import NamedTuple

from kvledger.secret import Secret

DIGEST_DIGITS, SECRET_DIGITS = 16, 8
LAST_TIME = 0xFFFF_FFFF
"""The latest Unix time that a label can hold. It lies in the year 2106."""

CUSTOMER, TIMES, IN_MEMORY = r"_c[0-9a-f]{16,24}", r"_d[0-9a-f]{8}-[0-9a-f]{8}", "_mem"
"""A pattern for each part of a label. Mooncake's master understands these patterns, too."""
FIELD = f"(?:{CUSTOMER})?(?:{TIMES})?(?:{IN_MEMORY})?"
_AT_END = re.compile(f"(?=_)({CUSTOMER})?({TIMES})?({IN_MEMORY})?$")
_IN_NAME = struct.Struct(">8sII?8s")
_MAGIC = b"\xffkv\xfflab\xff"
"""Ends the label in a name. No token ids have these bytes."""


class Label(NamedTuple):
    """The parts of a label. `Label()` stands for a block without one."""

    customer: str = ""
    """The digest of `cache_salt`, in hex. Behind a keyed digest stands the beginning of its secret's fingerprint."""
    begin: int = 0
    """The Unix time at which the block's period began (`expiry/periods.py`). If that is still to come, a clock is wrong."""
    deadline: int = 0
    """The Unix time from which no engine loads the block, and a sweep removes it. 0: never."""
    in_memory: bool = False
    """Whether the block must stay off every disk."""

    @property
    def field(self) -> str:
        """The text in a key."""
        customer = f"_c{self.customer}" if self.customer else ""
        times = f"_d{self.begin:08x}-{self.deadline:08x}" if self.deadline else ""
        return customer + times + IN_MEMORY * self.in_memory

    @property
    def suffix(self) -> bytes:
        """The bytes behind the hash in a block's name."""
        return _IN_NAME.pack(bytes.fromhex(self.customer), *self[1:], _MAGIC) if any(self) else b""

    @property
    def secret(self) -> str:
        """How the fingerprint of the secret begins with which the customer is keyed. Empty if it is not keyed."""
        return self.customer[DIGEST_DIGITS:]

    def keyed(self, secret: Secret | None) -> "Label":
        """The label as it stands in a key that this secret hides."""
        if secret is None or not self.customer:
            return self
        return self._replace(customer=secret.hide_customer(self.customer) + secret.fingerprint[:SECRET_DIGITS])


NO_LABEL = Label()


def customer_of(cache_salt: str | None) -> str:
    """The digest of a salt. Empty without a salt, which for vLLM includes the empty one."""
    if not cache_salt:
        return ""
    data = cache_salt.encode(errors="surrogatepass")
    return hashlib.blake2b(data, person=b"customer", digest_size=DIGEST_DIGITS // 2).hexdigest()


@lru_cache(maxsize=1 << 12)
def split(space: str) -> tuple[str, Label]:
    """Takes a text that may end with a label, such as a key's text up to the shard. Returns the rest, and the label."""
    found = _AT_END.search(space)
    if found is None:
        return space, NO_LABEL
    customer, times, in_memory = found.groups("")
    begin, deadline = (int(time, 16) for time in times[2:].split("-")) if times else (0, 0)
    return space[: found.start()], Label(customer[2:], begin, deadline, bool(in_memory))


def label_in(key: str) -> Label:
    """The label of an object's key, or of the name of its file."""
    return split(key.rsplit("@", 3)[0])[1] if "_" in key else NO_LABEL


def label_of(name: bytes) -> Label:
    """The label in a block's name."""
    head, magic, _ = name.rpartition(_MAGIC)
    return _unpacked((head + magic)[-_IN_NAME.size :]) if magic else NO_LABEL


@lru_cache(maxsize=1 << 12)
def _unpacked(suffix: bytes) -> Label:
    customer, begin, deadline, in_memory, _ = _IN_NAME.unpack(suffix.rjust(_IN_NAME.size))
    return Label(customer.hex() if any(customer) else "", begin, deadline, in_memory)


def without_label(name: bytes) -> bytes:
    """The part of a name that says what the block holds."""
    head, magic, group = name.rpartition(_MAGIC)
    return head[: len(_MAGIC) - _IN_NAME.size] + group if magic else name


def by_label(names: list[bytes]) -> list[tuple[Label, list[bytes]]]:
    """Runs of names with one label, each `without_label`. The names of one request, as usual, need no loop in Python."""
    joined = b"".join(names)
    if _MAGIC not in joined:
        return [(NO_LABEL, names)]
    label = label_of(names[0])
    if (suffix := label.suffix) and joined.count(suffix) == len(names):
        return [(label, list(map(methodcaller("replace", suffix, b""), names)))]
    return [(label, list(map(without_label, alike))) for label, alike in groupby(names, label_of)]
