"""The store behind the stand-in's handles: its objects, and what shall happen to calls (gates, faults, late copies)."""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from kvledger_conformance.store.transfer import COPIES, PHASES, Fault, ScriptedError, Segments, Transfer
from kvledger_conformance.stream import HOLD_TIMEOUT_S, Stream

Moved = TypeVar("Moved")


@dataclass
class StoredObject:
    """Bytes under a key, and whether a reader holds a lease on it."""

    data: bytes
    leased: bool = False
    damaged: bool = False


@dataclass
class World:
    """The whole store: objects, handles, gates, faults, and a record of every transfer.

    One lock guards all of it; a held call waits on its condition, always with a bound.
    """

    capacity: int | None = None
    objects: dict[str, StoredObject] = field(default_factory=dict)
    transfers: list[Transfer] = field(default_factory=list)
    gates: set[tuple[str, str, str]] = field(default_factory=set)
    """(client, operation, phase) of each closed gate."""
    faults: list[Fault] = field(default_factory=list)
    """Those still to come."""
    closed_calls: list[str] = field(default_factory=list)
    memory: list[tuple[int, int, str]] = field(default_factory=list)
    """KV memory: where it begins, its bytes, and the client whose rank it is."""
    damage_was_read: bool = False
    building: str = "client"
    streams: dict[str, Stream] = field(default_factory=dict)
    """The compute stream of each client that is a rank."""
    intercepted: set[str] = field(default_factory=set)
    """The operations of the connector's own store that its target lets the suite hold and fail."""
    on_commit: list[Callable[[Transfer, str, bytes], None]] = field(default_factory=list)
    on_begin: list[Callable[[Transfer], None]] = field(default_factory=list)
    on_read: list[Callable[[Transfer], None]] = field(default_factory=list)
    """These three have a watcher for each engine."""
    plain_key: Callable[[str], str] = lambda key: key
    plain_bytes: Callable[[str, bytes], bytes] = lambda _key, data: data
    """Both let the suite look into an encrypted object; see `Setup.reveal`."""
    reached: set[tuple[str, str, str]] = field(default_factory=set)
    """Gates at which a call has arrived while they were closed."""
    hook_thread: int | None = None
    """The thread that runs the connector's hooks, if the calls of that thread shall pass all gates."""
    hook_waited: bool = False
    """Whether a call passed a closed gate because a hook waited for it."""
    closed_handles: int = 0
    lacks: set[str] = field(default_factory=set)
    """Methods that somebody asked for, and that the simulated client does not have."""
    errors: list[Exception] = field(default_factory=list)
    """What the suite's own watchers have raised in the connector's threads."""

    def __post_init__(self) -> None:
        self.changed = threading.Condition()
        self._paused = False
        self._next = 1
        self._serials: dict[tuple[str, str], int] = {}
        self._over = False
        self._unhindered: set[int] = set()
        self._acting = "lookup"
        self._owners: WeakKeyDictionary[threading.Thread, str] = WeakKeyDictionary()

    # -- who calls ---------------------------------------------------------

    @contextmanager
    def acting_as(self, client: str) -> Iterator[None]:
        """Inside the block, the hooks' thread works for this rank, and not for the scheduler."""
        before, self._acting = self._acting, client
        try:
            yield
        finally:
            self._acting = before

    def adopt(self, thread: threading.Thread) -> None:
        """A new thread works for the same client as the thread that starts it."""
        self._owners[thread] = self.caller()

    def caller(self) -> str:
        """The client for which this thread works."""
        return self._owners.get(threading.current_thread(), self._acting)

    def owner_of(self, address: int) -> str | None:
        """The client in whose KV memory an address lies."""
        return next((client for begin, size, client in self.memory if begin <= address < begin + size), None)

    # -- control -----------------------------------------------------------

    def hold(self, client: str, operation: str, phase: str) -> None:
        """Close a gate: later calls of `operation` by `client` wait at `phase` ("before", "during" or "after")."""
        if phase not in PHASES:
            raise ValueError(f"phase {phase!r} is not one of {PHASES}")
        with self.changed:
            self.gates.add((client, operation, phase))

    def release(self, client: str | None = None, operation: str | None = None) -> None:
        """Open gates: of one client, one operation, or all."""
        with self.changed:
            self.gates = {g for g in self.gates if client not in (None, g[0]) or operation not in (None, g[1])}
            self._unhindered.clear()
            self.changed.notify_all()

    def let_pass(self) -> None:
        """The calls that wait now go on. The gates stay closed for later calls."""
        with self.changed:
            for transfer in self.held():
                transfer.may_pass = transfer.at
            self.changed.notify_all()

    def let_thread_pass(self, thread: int) -> None:
        """The calls of this thread pass all gates, until a gate is opened."""
        with self.changed:
            self._unhindered.add(thread)
            self.changed.notify_all()

    def serve_hook(self) -> None:
        """A hook waits, perhaps for a call that waits here. Paused calls go on; if there are none, held calls do."""
        with self.changed:
            paused = [t for t in self.held() if (t.client, t.operation, t.at) not in self.gates]
            self.hook_waited |= bool(self.held()) and not paused
            for transfer in paused or self.held():
                transfer.may_pass = transfer.at
            self.changed.notify_all()

    def pause(self, paused: bool) -> None:
        """Hold every transfer call at its door, or let go: nothing moves while a step's hooks run."""
        with self.changed:
            self._paused = paused
            self.changed.notify_all()

    def add_fault(self, fault: Fault) -> None:
        """Script what happens to calls to come."""
        with self.changed:
            self.faults.append(fault)

    def clear_faults(self) -> None:
        """No more faults."""
        with self.changed:
            self.faults.clear()

    def evict(self, keys: Sequence[str]) -> int:
        """Drop objects, as a store under pressure does."""
        with self.changed:
            return sum(self.objects.pop(k, None) is not None for k in keys)

    def damage(self, key: str, data: bytes) -> None:
        """An object holds other bytes from now on. No answer of the store shows this."""
        with self.changed:
            self.objects[key].data, self.objects[key].damaged = data, True

    def read(self, key: str) -> bytes:
        """The bytes that a get receives."""
        self.damage_was_read |= self.objects[key].damaged
        return self.objects[key].data

    def late(self) -> list[Transfer]:
        """Transfers whose call has given up and whose bytes still move."""
        return [t for t in self.transfers if t.late]

    def land(self) -> int:
        """Let every late copy end now. A late get writes its bytes; a late put is discarded by the store."""
        with self.changed:
            late = self.late()
            for transfer in late:
                transfer.finish_late()
            return len(late)

    def moving(self) -> list[Transfer]:
        """Transfers that may touch memory: calls that are out, and late ones."""
        return [t for t in self.transfers if t.in_call or t.late]

    def held(self) -> list[Transfer]:
        """Calls that wait at a closed gate."""
        return [t for t in self.transfers if t.at is not None]

    def shut(self) -> None:
        """The end of a run: all gates open, nothing is held any more."""
        with self.changed:
            self._over = True
            self._paused = False
            self.gates.clear()
            self.changed.notify_all()

    # -- one call ----------------------------------------------------------

    def begin(self, client: str, operation: str, keys: list[str], segments: list[list[tuple[int, int]]]) -> Transfer:
        """Record a call that has just entered."""
        with self.changed:
            transfer = Transfer(self._next, client, operation, list(keys), segments)
            self._next += 1
            transfer.serial = self._serials[client, operation] = self._serials.get((client, operation), 0) + 1
            self.transfers.append(transfer)
            transfer.fault = self._take_fault(client, operation)
        self.tell(self.on_begin, transfer)
        return transfer

    def tell(self, watchers: Sequence[Callable[..., None]], *arguments: Any) -> None:
        """Call the suite's watchers. The connector must not see their errors: they would look like the store's."""
        try:
            for watcher in watchers:
                watcher(*arguments)
        except Exception as error:  # noqa: BLE001 - the engine's next check raises it
            self.errors.append(error)

    def _take_fault(self, client: str, operation: str) -> Fault | None:
        for fault in self.faults:
            if fault.client in (None, client) and fault.operation == operation:
                if fault.times is not None:
                    fault.times -= 1
                    if fault.times <= 0:
                        self.faults.remove(fault)
                return fault
        return None

    def wait_at(self, transfer: Transfer, phase: str) -> None:
        """Wait while the gate of this call and phase is closed. Raises TimeoutError rather than wait for ever."""
        gate = (transfer.client, transfer.operation, phase)

        def free() -> bool:
            paused = self._paused and phase == "before" and transfer.operation not in (*COPIES, "close")
            is_open = gate not in self.gates or transfer.thread in self._unhindered
            return self._over or transfer.may_pass == phase or (is_open and not paused)

        with self.changed:
            if gate in self.gates:
                self.reached.add(gate)
            if free():
                return
            if threading.get_ident() == self.hook_thread:
                self.hook_waited |= gate in self.gates
                return
            transfer.at = phase
            self.changed.notify_all()
            try:
                if not self.changed.wait_for(free, timeout=HOLD_TIMEOUT_S):
                    raise TimeoutError(f"{transfer} was held for {HOLD_TIMEOUT_S:g} s")
            finally:
                transfer.at = None
                self.changed.notify_all()

    def copy(self, client: str, operation: str, segments: Segments, move: Callable[[], Moved]) -> Moved:
        """A copy that the connector itself makes in KV memory: held and made to fail as a call of the store is."""
        transfer = self.begin(client, operation, [""], [segments])
        try:
            self.wait_at(transfer, "before")
            if transfer.fault is not None:
                raise ScriptedError(f"scripted: {operation} raised before it copied anything")
            moved = move()
            self.wait_at(transfer, "after")
            return moved
        finally:
            self.end(transfer)

    def end(self, transfer: Transfer) -> None:
        """A call returns."""
        transfer.in_call = False
        with self.changed:
            self.changed.notify_all()

    def used(self) -> int:
        """Bytes stored."""
        return sum(len(o.data) for o in self.objects.values())
