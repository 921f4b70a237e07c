"""Two stores with one key, in any state that a test asks for. Real stores cannot be brought into each such state."""

from typing import Any

from kvledger.mooncake.old_store import OldStore

from kvledger.mooncake.codes import Code
from kvledger.mooncake.reconnecting import Route

KEYS = ["key"]
TARGET, SIZE = 4096, 64


class OneKey:
    """The calls of a store client. `written` collects what gets write to the address `TARGET`."""

    def __init__(self, held: str, written: list[str]) -> None:
        self.held = held
        self.written = written
        self.up = True
        self.get_code: int | None = None
        self.memory: set[int] = set()

    def _answer(self, there: int, missing: int) -> list[int]:
        return [Code.RPC_FAIL if not self.up else missing if self.held == "none" else there]

    def exists(self, keys: list[str]) -> list[int]:
        return self._answer(1, 0)

    probe = exists

    def get(self, keys: list[str], ptrs: list[list[int]], sizes: Any) -> list[int]:
        return self.get_parts(keys, ptrs[0], sizes[0], [0])

    def get_parts(self, keys: list[str], ptrs: list[int], sizes: list[int], offsets: Any) -> list[int]:
        codes = self._answer(sizes[0], Code.OBJECT_NOT_FOUND)
        if ptrs == [TARGET] and self.get_code is not None:
            return [self.get_code]
        if ptrs == [TARGET] and codes == sizes:
            self.written.append(self.held)
        return codes

    def put(self, *_: Any, keep: bool) -> list[int]:
        self.held = "right" if self.held == "none" else self.held
        return [0]

    def remove(self, keys: list[str]) -> list[int]:
        codes = self._answer(0, Code.OBJECT_NOT_FOUND)
        self.held = "none" if self.up else self.held
        return codes

    def count_faults_in(self, faults: Any) -> None:
        pass

    def register(self, ptr: int, size: int) -> None:
        self.memory.add(ptr)

    def unregister(self, ptr: int) -> None:
        self.memory.remove(ptr)

    def close(self, timeout_s: float) -> None:
        self.up = False


def old_store(store: Any, **changes: Any) -> OldStore:
    """After its first try to join. It has no background thread: the test calls `check`."""
    usual: Any = {
        "join": lambda: store,
        "answers": lambda: store.up,
        "wait_s": 30.0,
        "name": "test",
    }
    old = OldStore("old", Route(**usual | changes))
    old.check()
    return old
