"""How full the store and the tiers are, and how fast they evict. A thread asks, so the scheduler never waits for these figures."""

import logging
import math
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from functools import partial
from urllib.parse import quote

from kvledger.ageing import WriteHistory
from kvledger.errors import StoreError
from kvledger.keys import DEFAULT_TENANT
from kvledger.local_store.attachment import LocalStore
from kvledger.mooncake.master_metrics import Space, read_space
from kvledger.observe import metrics
from kvledger.runtime.background import call_in_thread
from kvledger.runtime.clock import real_time
from kvledger.runtime.times import STORE_READ_EVERY_S
from kvledger.settings.config_values import is_locator
from kvledger.settings.place import is_loopback
from kvledger.settings.storage import Storage
from kvledger.tiers.interface import Figures

logger = logging.getLogger(__name__)

READINGS = 13
"""Readings for the eviction rate: one minute, because Mooncake evicts in bursts."""
_UNKNOWN = (
    "kvledger: the store's fullness and evictions are not shown: %s. Superseded states then stay in memory until they "
    "are evicted. Set master_http to host:port of the master's --metrics_port, or to off"
)
WAIT_S = 2.0
DAY_S = 86_400.0
MEMORY_ONLY_S = 6 * STORE_READ_EVERY_S
"""For so long, a reading without an SSD tier counts. A few readings in a row may fail."""
Usage = Callable[[], Figures | None]


class TierUsage:
    """A tier that hangs keeps only one thread."""

    def __init__(self, usage: Usage) -> None:
        self._usage = usage
        self._reading: Future[Figures | None] | None = None
        self._history = WriteHistory()

    def figures(self) -> Figures | None:
        if self._reading is None or self._reading.done():
            self._reading = call_in_thread("kvledger-tier", self._usage)
        has_answered = wait([self._reading], WAIT_S).done and self._reading.exception() is None
        return self._reading.result() if has_answered else None

    def read(self, store: str, tier: str, now: float) -> dict[str, float]:
        """The tier's series. Empty if the tier does not say."""
        if (figures := self.figures()) is None:
            return {}
        readings: dict[str, float] = {
            metrics.STORE_USED.series(store, tier): figures.used_bytes,
            metrics.STORE_CAPACITY.series(store, tier): figures.limit_bytes,
        }
        if figures.evicted_after_s:
            readings[metrics.DISK_EVICTED_AGE.series(store)] = figures.evicted_after_s
        self._history.add(now, figures.written_bytes)
        if seconds := min(DAY_S, now - self._history.begins_at):
            readings[metrics.DISK_WRITES.series(store)] = self._history.age(now - seconds) * DAY_S / seconds
        return readings


class StoreWatch:
    """`store` is a name that a tenant's engines agree on. `address` may change: a local store comes back elsewhere."""

    def __init__(
        self,
        store: str,
        address: Callable[[], str | None],
        tiers: Mapping[str, Usage] = {},
        tenant_id: str = DEFAULT_TENANT,
    ) -> None:
        self._tenant_id = tenant_id
        self._tiers = {name: TierUsage(usage) for name, usage in tiers.items()}
        self.readings: Mapping[str, float] = {}
        """Without the figures of a tier that does not answer. Replaced as a whole, so readers need no lock."""
        self.uses_disks = False
        self._memory_only_until = -math.inf
        self._store = store
        self._address = address
        self._recent: deque[tuple[float, Space]] = deque(maxlen=READINGS)
        self._failing = False
        self._closed = threading.Event()

    @property
    def is_memory_only(self) -> bool:
        """Whether the master has lately said that no storage node has an SSD tier."""
        return real_time() < self._memory_only_until

    def run(self) -> None:
        """The thread's work, until `close`."""
        while not self._closed.is_set():
            self.poll(real_time())
            self._closed.wait(STORE_READ_EVERY_S)

    def poll(self, now: float) -> None:
        """Renew `readings`."""
        readings = self._read_master(now)
        for name, usage in self._tiers.items():
            readings |= usage.read(self._store, name, now)
        self.readings = readings

    def _read_master(self, now: float) -> dict[str, float]:
        """Logs one line for each outage."""
        try:
            space = read_space(address, tenant_id=self._tenant_id) if (address := self._address()) else None
        except StoreError as error:
            if not self._failing and not self._closed.is_set():
                logger.info(_UNKNOWN, error.remedy)
            space = None
        self._failing = space is None
        if space is None:
            self._recent.clear()
            return {}
        readings = {metrics.STORE_READ_AT.series(self._store): time.time()}
        for metric, tiers in ((metrics.STORE_USED, space.used), (metrics.STORE_CAPACITY, space.capacity)):
            readings |= {metric.series(self._store, tier): size for tier, size in tiers.items()}
        if self._recent and space.evicted < self._recent[-1][1].evicted:  # the master has restarted
            self._recent.clear()
        self._recent.append((now, space))
        since, before = self._recent[0]
        if now > since and space.evicted_from_anyone == before.evicted_from_anyone:  # else the tenant's rate is unknown
            readings[metrics.STORE_EVICTS.series(self._store)] = (space.evicted - before.evicted) / (now - since)
        self.uses_disks = bool(space.used.get("disk"))
        self._memory_only_until = -math.inf if "disk" in space.used else now + MEMORY_ONLY_S
        return readings

    def close(self) -> None:
        """Does not wait: the thread holds nothing that others need."""
        self._closed.set()


def watch_store(storage: Storage, attachment: LocalStore | None, tiers: Mapping[str, Usage] = {}) -> StoreWatch | None:
    """Start to watch the engine's store, if it has tiers or the address of its metrics is known."""
    settings = storage.settings
    if not has_metrics(storage):
        if settings.master_http != "off":
            logger.info(_UNKNOWN, "the master is not at its default port, so the port of its metrics is unknown")
        if not tiers:
            return None
    if attachment is not None:
        name = f"{socket.gethostname()}:{attachment.directory}"
    elif is_locator(master := str(storage.master)):  # it may have a password
        name = store_name(storage.master_http or "unknown")
    else:
        name = store_name(master)
    if attachment is None and settings.tenant_id != DEFAULT_TENANT:  # the local store has no quotas
        name += f"/{quote(settings.tenant_id, errors='surrogatepass')}"
    watch = StoreWatch(name, partial(_metrics_address, storage, attachment), tiers, settings.tenant_id)
    threading.Thread(target=watch.run, name="kvledger-store-watch", daemon=True).start()
    return watch


def has_metrics(storage: Storage) -> bool:
    """Whether the engine knows where to ask for the master's figures."""
    return storage.settings.master_http != "off" and storage.master_http is not None


def _metrics_address(storage: Storage, attachment: LocalStore | None) -> str | None:
    if attachment is None:
        return storage.master_http
    return f"127.0.0.1:{attachment.metrics_port}" if has_metrics(storage) and attachment.alive() else None


def space_of(storage: Storage, attachment: LocalStore | None) -> Space | None:
    """Ask the master now for this tenant's share. None if its figures cannot be read; the watch says why."""
    address = _metrics_address(storage, attachment)
    try:
        return read_space(address, tenant_id=storage.settings.tenant_id) if address else None
    except StoreError:
        return None


def store_name(address: str) -> str:
    """A loopback address means another store on each host."""
    host, _, port = address.rpartition(":")
    return f"{socket.gethostname()}:{port}" if is_loopback(host) else address
