"""Finds wrong KV in a store: it compares every object with the KV that an engine without a connector computed for its key.

``python -m harness.audit ORDER.json RESULT.json``. It uses Mooncake's own client and of kvledger only the cipher, so that a
fault in kvledger's client cannot hide itself.

A key ends in ``@<namespace>@r<rank shard>[of<shards>]@g<group>@<block hash>``. The block hash names the tokens, and the
shard names the heads. With ``of``, the object may come from an engine with another number of ranks. Its bytes are then
ordered by head, or by layer if transfers are direct. If a draft model reads ahead (EAGLE), the tokens that it reads
after the block follow the hash.

Recomputed KV may differ in the last bits, since other batch shapes add in another order. So values are compared as numbers,
and an object is *poisoned* when some value is off by more than a tolerance, as a share of the largest value of its layer, when
its size is wrong, or when no request could have its key.
"""

import contextlib
import dataclasses
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import numpy as np

from harness.packed import unpacked
from harness.plan import TOLERANCE
from harness.progress import Progress, child_main
from kvledger.cipher import Cipher
from kvledger.keys import KeySpace
from kvledger.secret import Secret
from kvledger.settings.secret_file import read_materials

KEY = re.compile(r"@r(?P<rank>\d+)(?:of(?P<of>\d+))?@g(?P<group>\d+)@(?P<hash>[0-9a-f]+)$")
FIRST_NOTE = 1000
"""A key with this group or a higher group names a note on a conversation, which has no KV."""
EXAMPLES = 5  # poisoned objects named in the report


@dataclasses.dataclass(slots=True)
class Findings:
    """The result of an audit. ``wrong`` counts the poisoned objects by what is wrong with them."""

    audited: int = 0
    bit_identical: int = 0
    max_error: float = 0.0
    wrong: dict[str, int] = dataclasses.field(default_factory=dict)
    examples: list[str] = dataclasses.field(default_factory=list)

    @property
    def poisoned(self) -> int:
        return sum(self.wrong.values())

    def blame(self, fault: str, key: str, detail: str) -> None:
        self.wrong[fault] = self.wrong.get(fault, 0) + 1
        if len(self.examples) < EXAMPLES:
            self.examples.append(f"{key}: {detail}")

    def as_dict(self) -> dict[str, Any]:
        return dataclasses.asdict(self) | {"poisoned": self.poisoned}


Part = tuple[int, str, int]
"""One tensor's share of a record: its number of KV heads, its data type, and its size in bytes."""


@dataclasses.dataclass(frozen=True, slots=True)
class Record:
    """The bytes that one object should hold.

    ``parts`` has the data type and byte size of each tensor. In an object that is ordered by head, they repeat for each
    head.
    """

    data: np.ndarray[Any, Any]
    parts: list[tuple[str, int]]
    checksums: int = 1
    """The number of entries in the object's trailer. In format 2, each adds 16 bytes."""


class Expected:
    """The KV that the reference engine wrote to files, from which the audit builds the `Record` of any key.

    There is one file for each cache group and rank, with one record for each block hash.
    """

    def __init__(self, folder: Path, index: dict[str, Any], *, direct: bool = False) -> None:
        self.direct = direct
        self.slots: list[dict[str, int]] = [group["slots"] for group in index["groups"]]
        self.parts: dict[tuple[int, int], list[Part]] = {
            (number, rank): parts
            for number, group in enumerate(index["groups"])
            for rank, parts in enumerate(group["parts"])
            if parts
        }
        self.records = {
            (number, rank): np.memmap(folder / f"kv_rank{rank}_group{number}.bin", dtype=np.uint8).reshape(
                -1, sum(size for *_, size in parts)
            )
            for (number, rank), parts in self.parts.items()
        }

    def find(self, rank: int, group: int, block_hash: str, of: int = 0) -> Record | None:
        """What the object of this rank should hold; with ``of``, shard ``rank`` of so many in which all heads are divided."""
        first = 0 if of else rank
        slot = self.slots[group].get(block_hash) if (group, first) in self.records else None
        if slot is None:
            return None
        parts = self.parts[group, first]
        if not of:
            return Record(self.records[group, rank][slot], [(dtype, size) for _, dtype, size in parts])
        ranks = [r for g, r in sorted(self.parts) if g == group]
        heads = [heads_first(self.records[group, r][slot], self.parts[group, r]) for r in ranks]
        shard = Record(np.split(np.concatenate(heads), of)[rank], [(dtype, size // n) for n, dtype, size in parts])
        checksums = len(shard.data) // sum(size for _, size in shard.parts)
        return dataclasses.replace(layers_first(shard) if self.direct else shard, checksums=checksums)


def heads_first(record: np.ndarray[Any, Any], parts: list[Part]) -> np.ndarray[Any, Any]:
    """A record with the bytes of one head, of all layers, after those of the other."""
    ends = np.cumsum([size for *_, size in parts])[:-1]
    layers = zip(np.split(record, ends), parts, strict=True)
    by_head: np.ndarray[Any, Any] = np.concatenate([layer.reshape(heads, -1) for layer, (heads, *_) in layers], axis=1)
    return by_head.reshape(-1)


def layers_first(shard: Record) -> Record:
    """A record of several heads with the bytes of one layer, of all heads, after those of the other."""
    heads = shard.data.reshape(-1, sum(size for _, size in shard.parts))
    layers = np.split(heads, np.cumsum([size for _, size in shard.parts])[:-1], axis=1)
    parts = [(dtype, size * len(heads)) for dtype, size in shard.parts]
    return Record(np.concatenate([layer.reshape(-1) for layer in layers]), parts)


def as_numbers(data: Any, dtype: str) -> np.ndarray[Any, Any]:
    """Bytes of float32, float16 or bfloat16 as float32 values."""
    if dtype == "bfloat16":
        return (np.frombuffer(data, dtype=np.uint16).astype(np.uint32) << 16).view(np.float32)
    return np.frombuffer(data, dtype=dtype).astype(np.float32)


def relative_error(actual: Any, expected: Any, dtype: str) -> float:
    """Largest difference, as a share of the largest expected value; infinite where a value is not a number."""
    wanted, got = as_numbers(expected, dtype), as_numbers(actual, dtype)
    difference = np.abs(got - wanted)
    if not np.isfinite(difference).all():
        return float("inf")
    return float(difference.max() / max(float(np.abs(wanted).max()), 1e-30))


def largest_error(actual: bytes, expected: Record) -> float:
    """`relative_error` of the worst part: recurrent state has values of another type, and size, beside it."""
    width = sum(size for _, size in expected.parts)
    wanted, got = expected.data.reshape(-1, width), np.frombuffer(actual, np.uint8).reshape(-1, width)
    errors, start = [0.0], 0
    for dtype, size in expected.parts:
        part = slice(start, start + size)
        errors.append(relative_error(got[:, part].tobytes(), wanted[:, part].tobytes(), dtype))
        start += size
    return max(errors)


def kv_of(key: str, data: bytes, expected: Record) -> bytes:
    """The object without its trailer. In format 6 a shorter object is packed, one head after the other."""
    trailer = 16 * expected.checksums if key.startswith(("kvl2@", "kvl6@")) else 0
    if key.startswith("kvl6@") and len(data) < len(expected.data):
        with contextlib.suppress(ValueError):  # the wrong size is then blamed
            data = unpacked(data)
    return data[: len(data) - trailer]


def audit(
    keys: Iterable[str],
    get: Callable[[str], bytes],
    expected: Expected,
    tolerance: float = TOLERANCE,
    seen: Callable[[int], object] = int,
) -> Findings:
    """Looks at every object; ``get`` answers an empty value for an object that cannot be read."""
    findings = Findings()
    for key in keys:
        match = KEY.search(key)
        if match and int(match["group"]) >= FIRST_NOTE:
            continue
        findings.audited += 1
        seen(findings.audited)
        record = match and expected.find(int(match["rank"]), int(match["group"]), match["hash"], int(match["of"] or 0))
        if match is None or record is None:
            findings.blame("unknown key", key, "no request of this run could have this key")
            continue
        data = kv_of(key, get(key), record)
        if not data:
            findings.blame("unreadable", key, "listed, but the store does not hand it out")
        elif len(data) != len(record.data):
            findings.blame("wrong size", key, f"{len(data)} bytes, should be {len(record.data)}")
        elif data == record.data.tobytes():
            findings.bit_identical += 1
        else:
            error = largest_error(data, record)
            findings.max_error = max(findings.max_error, error)
            if error > tolerance:
                findings.blame("wrong bytes", key, f"off by {error:.2g} of the largest value")
    return findings


class Revealed:
    """The objects of format 5 under their plain keys. A name that no key of this run leads to stays as it is."""

    def __init__(self, secret_file: str, expected: Expected, get: Callable[[str], bytes]) -> None:
        secrets = tuple(map(Secret, read_materials(secret_file)))
        self._cipher = Cipher(KeySpace(namespace="none", store_secrets=secrets))
        self._hashes = {block_hash for slots in expected.slots for block_hash in slots}
        self._get = get

    def keys(self, names: list[str]) -> list[str]:
        key_of: dict[str, str] = {}
        for start in {name.partition("@")[2].rpartition("@")[0] for name in names}:
            keys = [f"kvl{number}@{start}@{one}" for number in (0, 2, 6) for one in self._hashes]
            key_of.update(zip(self._cipher.names(keys), keys, strict=True))
        return [key_of.get(name, name) for name in names]

    def get(self, key: str) -> bytes:
        """Empty unless the object is authentic. So an object that an engine with a secret has saved plain is blamed."""
        (name,) = self._cipher.names([key])
        row = np.frombuffer(self._get(name), np.uint8).copy()
        return row[: self._cipher.decrypt_whole(key, name, row.ctypes.data, len(row), row.ctypes.data)].tobytes()


def store_client(address: str, buffer_bytes: int = 256 << 20) -> Any:
    """Mooncake's own client."""
    from mooncake.store import MooncakeDistributedStore

    store = MooncakeDistributedStore()
    code = store.setup("127.0.0.1", "P2PHANDSHAKE", 0, buffer_bytes, "tcp", "", address)
    if code:
        raise RuntimeError(f"Mooncake's client cannot reach {address}: Mooncake error {code}")
    return store


def run(order: dict[str, Any], progress: Progress) -> dict[str, Any]:
    keys: list[str] = order["keys"]
    store = store_client(order["store_address"])
    step = max(1, len(keys) // 4)

    def seen(count: int) -> None:
        if count % step == 0:
            progress.send("audited", count=count, total=len(keys))

    expected = Expected(Path(order["dump"]["folder"]), order["dump"], direct=order["direct"])
    get = store.get
    if order["secret_file"] is not None:
        revealed = Revealed(order["secret_file"], expected, store.get)
        keys, get = revealed.keys(keys), revealed.get
    findings = audit(keys, get, expected, order["tolerance"], seen)
    store.close()
    return findings.as_dict()


if __name__ == "__main__":
    child_main(run)
