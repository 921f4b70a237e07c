"""The client that outlives its store, be that the local store or a remote store.

A call to a dead master takes seconds, and a call to a frozen master half a minute. So one thread, the *watch*, keeps asking the
master, and tells the store's `Health`. While the store is away, every other call fails at once. The watch also joins the store
for an engine that has begun without it. Model: `DiskTier`.
"""

import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass

from kvledger.errors import KvledgerError
from kvledger.keys import KeySpace
from kvledger.mooncake.client import HEALTHY, UNREACHABLE, StoreClient
from kvledger.mooncake.codes import describe, is_store_down
from kvledger.mooncake.forwarding import ForwardingClient
from kvledger.runtime.background import LateError, call_within
from kvledger.runtime.clock import real_time
from kvledger.runtime.faults import Faults
from kvledger.runtime.health import Health
from kvledger.runtime.syscalls import trim_heap
from kvledger.runtime.times import JOIN_AGAIN_S, JOIN_TIMEOUT_S, REJOIN_CLOSE_TIMEOUT_S, WATCH_EVERY_S

logger = logging.getLogger(__name__)

NO_ENGINE = KeySpace(namespace="none")

Question = Callable[[StoreClient], list[int]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """How a process reaches one store."""

    name: str
    join: Callable[[], StoreClient]
    answers: Callable[[], bool]
    """Asks the master through a plain socket, because a call that hangs in Mooncake delays the engine's end."""
    wait_s: float
    """The limit of each question."""
    keys: KeySpace = NO_ENGINE
    """The watch asks for a key of this space."""
    test: Callable[[StoreClient], object] = lambda _: None
    """Must pass before the first transfer of a client that joins late."""
    has_ended: Callable[[], bool] = lambda: False
    """Only the local store ends for good, and needs a new handle. Mooncake finds any other master again by itself."""


class ReconnectingClient(ForwardingClient):
    """Thread-safe. Whoever changes `_client` holds `_joining`. A new handle knows the memory before anybody uses it."""

    def __init__(self, client: StoreClient | None, route: Route, health: Health) -> None:
        self._client = client
        self._route = route
        self._any_key = route.keys.absent_key()
        self._health = health
        self._has_joined = client is not None
        self._join_at = 0.0
        self._joining = threading.Lock()
        self._closed = threading.Event()
        self._memory: dict[int, int] = {}
        if client is None:
            health.lose()

    def _reach(self) -> StoreClient | None:
        """The next call restarts a local store that has ended. So `kvledger store stop` holds beside an idle engine.

        The join has its own thread. A transfer thread that waits so long gets the lowest priority, and the threads of the
        new handle would inherit that priority for good.
        """
        if self._health.is_away:
            return None
        try:
            return self._handle() or call_within("kvledger-join", self._replace_handle, JOIN_TIMEOUT_S)
        except (KvledgerError, LateError) as error:
            self._health.faults.raised("join", error)
            return None

    def health(self) -> int:
        return UNREACHABLE if self._health.is_away or self._handle() is None else HEALTHY

    def has_joined(self) -> bool:
        return self._has_joined

    def can_probe(self) -> bool:
        client = self._client
        return client is not None and client.can_probe()

    def remove(self, keys: list[str]) -> list[int]:
        """`OwesRemoval`: what the master has not removed goes before any other call."""
        codes = super().remove(keys)
        if owed := [key for key, code in zip(keys, codes, strict=True) if is_store_down(code)]:
            self._health.lose(owed)
        return codes

    def remove_by_prefix(self, prefix: str, *, force: bool = False) -> int:
        return self._call([prefix], lambda client: [client.remove_by_prefix(prefix, force=force)])[0]

    # -- the handle ------------------------------------------------------------

    def _handle(self) -> StoreClient | None:
        return None if self._route.has_ended() else self._client

    def _replace_handle(self) -> StoreClient | None:
        """While one thread joins, the other threads get None at once."""
        if self._closed.is_set() or not self._joining.acquire(timeout=0):
            return None
        ended = None
        try:
            if self._handle() is None:  # otherwise another thread was faster
                ended, self._client = self._client, None
                self._adopt(self._route.join())
            return self._client
        finally:
            self._joining.release()
            if ended is not None:
                ended.close(REJOIN_CLOSE_TIMEOUT_S)
                # The handle has freed 24 MiB. glibc keeps them in the arena of the thread that made the handle, and
                # the next join's thread may get another arena.
                trim_heap()

    def _adopt(self, client: StoreClient) -> None:
        """The new handle is closed if it refuses the memory, or if `close` has not waited for it."""
        client.count_faults_in(self._health.faults)
        try:
            for address, size in self._memory.items():
                client.register(address, size)
        except BaseException:
            client.close(0.0)
            raise
        self._client = client
        if self._closed.is_set():
            client.close(0.0)

    def count_faults_in(self, faults: Faults) -> None:
        self._health.faults = faults
        if self._client is not None:
            self._client.count_faults_in(faults)

    def register(self, ptr: int, size: int) -> None:
        with self._joining:
            if self._client is not None:
                self._client.register(ptr, size)
            self._memory[ptr] = size

    def unregister(self, ptr: int) -> None:
        with self._joining:
            self._memory.pop(ptr, None)
            if self._client is not None:
                self._client.unregister(ptr)

    def close(self, timeout_s: float) -> None:
        """See StoreClient. A thread that is joining a store meanwhile is waited for, at most as long."""
        self._closed.set()
        joined = self._joining.acquire(timeout=max(0.0, timeout_s))
        if self._client is not None:
            self._client.close(timeout_s)
        if joined:
            self._joining.release()

    # -- the watch -------------------------------------------------------------

    def start(self) -> None:
        def watch() -> None:
            while not self._closed.wait(WATCH_EVERY_S):
                with self._health.faults.contained("the watch of the master"):
                    self.check()

        threading.Thread(target=watch, name="kvledger-master-watch", daemon=True).start()

    def check(self) -> None:
        """One round of the watch."""
        if self._health.hangs:
            return
        if not self._health.is_lost:
            self._ask(lambda store: store.exists([self._any_key]))
        elif real_time() >= self._join_at and self._route.answers():
            try:
                self._recover()
            except KvledgerError as error:
                self._join_at = real_time() + JOIN_AGAIN_S
                self._health.faults.record("store not joined", f"{error}; the next try is in {JOIN_AGAIN_S:g} s")

    def _recover(self) -> None:
        if (client := self._handle() or self._replace_handle()) is None:
            return
        if not self._has_joined:
            self._route.test(client)
            self._has_joined = True
        owed = list(self._health.owed)
        if self._ask(lambda store: store.remove(owed) if owed else store.exists([self._any_key])) is not None:
            self._health.regain(len(owed))
            logger.info("kvledger %s: the master answers, and the store's memory is in use", self._route.name)

    def _ask(self, question: Question) -> list[int] | None:
        """The answer, or None if the store does not work. The question must not write to the caller's memory."""
        if (client := self._handle()) is None:
            return None
        try:
            codes = self._health.call(lambda: question(client), self._route.wait_s)
        except Exception as error:  # noqa: BLE001 - any failure of a store only costs hits
            why = str(error) or type(error).__name__
        else:
            why = next((describe(code) for code in codes if is_store_down(code)), "")
            if not why:
                return codes
        if client is self._handle() and not self._closed.is_set():  # the failure of an ended store says nothing
            if not self._health.is_lost:
                meaning = f"{why}; the store's memory is unavailable until the master answers; check the master"
                self._health.faults.record("master away", meaning)
            self._health.lose()
        return None
