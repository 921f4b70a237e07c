"""What tests of lookups share: a store client's part in them, six hashes, a key space."""

from harness.faults import Fault, FaultyStore, Gate
from harness.memory_store import MemoryStore
from kvledger.keys import KeySpace, parse_key
from tests.support.limits import HANG_S

HASHES = [bytes([i]) * 4 for i in range(6)]
KEYS = KeySpace(namespace="ns")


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
        self.gate = Gate(timeout_s=HANG_S)
        self.gate.open()
        self.add(Fault(operation="exists", gate=self.gate))

    def chunks(self) -> list[list[bytes]]:
        """The hashes of each question, once each."""
        return [list(dict.fromkeys(parse_key(key).block_hash for key in keys)) for _, keys in self.asked]
