"""The store of a schedule with two tiers. Its master leaves and returns, and its transfers fail, time out and move bytes late."""

from functools import partial

from harness.memory_store import MemoryStore, write_memory
from kvledger.mooncake.codes import Code
from kvledger.mooncake.selftest import MARK
from tests.formal.schedules.store import QUARANTINE_S

UNSURE = (int(Code.TRANSFER_FAIL), int(Code.RPC_TIMEOUT), -4711, "raise", "raise")
"""How a transfer may end while its bytes still move."""


class ClientError(RuntimeError):
    """The client raises in the middle of a transfer."""


class Client(MemoryStore):
    """One process's client. A put without a final answer makes no object, as `DiskTier` assumes."""

    def __init__(self, run, *, joins_late=False):
        super().__init__(run.objects)
        self.run, self.turns, self.rng = run, run.turns, run.rng
        self._is_tested = not joins_late
        self._failing_tests = self.rng.randrange(3) if joins_late else 0

    def _arrives(self, keys=()) -> bool:
        """Whether the call reaches the master."""
        if not self._is_tested and any("@g0@" in key for key in keys):
            self.run.wrong("an untested store is used")
        self.run.pause()
        return self.run.has_master()

    def exists(self, keys):
        return super().exists(keys) if self._arrives(keys) else [int(Code.RPC_FAIL)] * len(keys)

    def remove(self, keys):
        return super().remove(keys) if self._arrives(keys) else [int(Code.RPC_FAIL)] * len(keys)

    def remove_matching(self, pattern, *, force):
        if not self._arrives():
            return int(Code.RPC_FAIL)
        return MemoryStore(self.objects).remove_matching(pattern, force=force)

    def put(self, keys, pointers, sizes, *, keep=False):
        if MARK in keys[0]:
            return super().put(keys, pointers, sizes)
        return self._transfer("put", super().put, keys, pointers, sizes)

    def get(self, keys, pointers, sizes):
        if MARK not in keys[0]:
            return self._transfer("get", super().get, keys, pointers, sizes)
        self.run.pause()
        if self._failing_tests:
            self._failing_tests -= 1
            return sizes[0]  # without any bytes
        self._is_tested = True
        return super().get(keys, pointers, sizes)

    def _transfer(self, operation, move, keys, pointers, sizes):
        run, codes = self.run, []
        if not self._arrives(keys):
            return [int(Code.RPC_FAIL)] * len(keys)
        run.rows_in_use += [address for (address,) in pointers]
        for key, (address,), (size,) in zip(keys, pointers, sizes, strict=True):
            run.pause()
            if self.rng.random() < run.odds:
                run.saw(f"unsure {operation}")
                codes.append(self.rng.choice(UNSURE))
                late_s = self.rng.uniform(0.5, 0.99) * QUARANTINE_S
                self.turns.after(late_s, partial(self._move_late, operation, address, size))
                continue
            if operation == "put" and self.rng.random() < run.odds:
                codes.append(int(Code.NO_AVAILABLE_HANDLE))
            else:
                codes += move([key], [[address]], [[size]])
                run.saw(operation)
            run.rows_in_use.remove(address)
        run.check_tiers()
        if "raise" in codes:
            raise ClientError
        return codes

    def _move_late(self, operation, address, size):
        if operation == "get":
            write_memory([address], [size], b"\xaa" * size)
        self.run.rows_in_use.remove(address)
