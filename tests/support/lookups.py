"""What tests of lookups share: a store client's part in them, six hashes, a key space."""

from harness.faults import Fault, FaultyStore, Gate
from harness.memory_store import MemoryStore
from kvledger.keys import KeySpace, parse_key

HASHES = [bytes([i]) * 4 for i in range(6)]
KEYS = KeySpace(namespace="ns")
BOUND_S = 30.0
"""No wait of these tests is longer, by a real clock."""


class Everything(MemoryStore):
    def exists(self, keys: list[str]) -> list[int]:
        return [1] * len(keys)


def hash_and_rank(_operation: str, key: str) -> tuple[bytes, int]:
    parsed = parse_key(key)
    return parsed.block_hash, parsed.shard


class Store(FaultyStore):
    """Has every object for which `answers[hash, rank]` says nothing else. Questions wait while `gate` is closed."""

    def __init__(self, backend: MemoryStore | None = None, label=hash_and_rank) -> None:
        self.backend = backend or Everything()
        super().__init__(self.backend, label=label)
        self.gate = Gate(timeout_s=BOUND_S)
        self.gate.open()
        self.add(Fault(operation="exists", gate=self.gate))

    def chunks(self) -> list[list[bytes]]:
        """The hashes of each question, once each."""
        return [list(dict.fromkeys(parse_key(key).block_hash for key in keys)) for _, keys in self.asked]
