"""The thread that renews the leases of kept blocks.

It must be a thread, because an engine makes no steps while an agent's tool runs.
"""

import math
import secrets
import threading
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from kvledger.errors import StoreError
from kvledger.keys import KeySpace
from kvledger.labels import Label
from kvledger.mooncake.client import StoreClient
from kvledger.mooncake.codes import is_no_space
from kvledger.mooncake.selftest import MARK
from kvledger.observe import metrics
from kvledger.observe.meter import Meter
from kvledger.runtime.clock import real_time
from kvledger.runtime.faults import Faults
from kvledger.runtime.times import RENEW_S, STARVED_S
from kvledger.runtime.work_queue import WorkQueue
from kvledger.scheduler.retention.holds import Hold, Holds
from kvledger.scheduler.retention.leases import Leases


class LeaseRenewer:
    """No public method waits for the store. The thread starts with the first hold.

    For `seconds_left`, see `RequestLabels`.
    """

    def __init__(
        self,
        client: StoreClient,
        keys: KeySpace,
        *,
        shards: int,
        max_blocks: int,
        object_bytes: int,
        on_cut_short: Callable[[], None],
        faults: Faults,
        meter: Meter,
        clock: Callable[[], float],
        seconds_left: Callable[[Label], float] = lambda _: math.inf,
    ) -> None:
        self._client = client
        self._faults = faults
        self._meter = meter
        self._clock = clock
        self._seconds_left = seconds_left
        self._holds = Holds(max_blocks, on_cut_short)
        self._leases_of = partial(Leases, self._exists, keys, shards)
        self._leases = self._leases_of("")
        self._to_search: set[bytes] = set()
        self._full_since = math.inf
        self._room_key = f"{keys.prefix()}{MARK}{secrets.token_hex(8)}"
        self._room_bytes = 2 * max(1, object_bytes)  # a gap that fits no object with its trailer is no room
        self._lock = threading.Lock()
        self._has_failed = False
        self._rounds = WorkQueue("keep", self._work, faults.contained("the renewal of leases"), limit=1)

    @property
    def blocks(self) -> int:
        """How many blocks are kept."""
        return len(self._holds.blocks)

    def hold(self, holds: Sequence[Hold], *, instead_of: Hold | None) -> None:
        with self._lock:
            self._holds.soft_pins.expire(self._clock())
            if instead_of is not None:
                self._holds.drop(instead_of)
            for hold in holds:
                self._holds.add(hold)
                self._search(hold.names)

    def pin(self, customer: str, names: Sequence[bytes], epoch: str, now: float) -> bool:
        with self._lock:
            return self._holds.pin(customer, names, epoch, now)

    def release(self, customer: str, lease_ids: set[str]) -> None:
        with self._lock:
            self._holds.release(customer, lease_ids)

    def without_lease(self, names: Iterable[bytes]) -> list[bytes]:
        found = self._leases.found
        return [name for name in names if name not in found]

    def saved(self, names: Sequence[bytes]) -> None:
        """A save job is over. A new object has no lease, so the thread asks for it at once."""
        if not self.blocks:
            return
        with self._lock:
            self._search(names)

    def reset(self, epoch: str) -> None:
        """Nobody can hit the old objects any more. Requests that have not ended save their blocks again."""
        with self._lock:
            self._holds.drop_if(lambda hold: hold.lease_id is not None)
            self._leases = self._leases_of(epoch)
            self._search(self._holds.blocks)

    def close(self) -> None:
        """The client's own `close` waits for a call in flight."""
        self._rounds.close()

    def _search(self, names: Iterable[bytes]) -> None:
        kept = self._holds.blocks
        self._to_search.update(filter(kept.__contains__, names))
        if len(self._to_search) > 2 * len(kept):  # the thread may hang in a call while holds come and go
            self._to_search.intersection_update(kept)
        if self._to_search:
            self._rounds.put(None)

    def _work(self, _wake_ups: list[None]) -> None:
        is_due = self._rounds.due_at == math.inf or real_time() >= self._rounds.due_at
        if self._has_failed and not is_due:
            return
        with self._lock:
            leases, names, self._to_search = self._leases, self._to_search, set()
        try:
            if is_due:
                self._rounds.due_at = real_time() + RENEW_S
                leases.renew(self._still_kept())
                self._shrink_if_store_is_full(leases)
            leases.search(names)
            self._drop_replaced(leases)
            self._has_failed = False
        except Exception as error:  # noqa: BLE001 - the next renewal tries again
            if not self._rounds.is_closed:
                self._faults.record("keep not renewed", f"{error!s:.300}")
            self._has_failed = True
            self._full_since = math.inf
            with self._lock:
                self._search(names)

    def _drop_replaced(self, leases: Leases) -> None:
        with self._lock:
            if leases is self._leases:  # after a reset, the old objects prove nothing
                self._holds.drop_replaced(leases.found)

    def _shrink_if_store_is_full(self, leases: Leases) -> None:
        """The thread asks for room itself, because an engine whose agents all wait saves nothing."""
        now = self._clock()
        is_full = bool(leases.found) and is_no_space(self._client.try_room(self._room_key, self._room_bytes))
        self._full_since = min(self._full_since, now) if is_full else math.inf
        if now - self._full_since >= STARVED_S:
            self._full_since = now
            with self._lock:
                self._holds.halve()

    def _still_kept(self) -> set[bytes]:
        with self._lock:
            now = self._clock()
            # Even a running request loses its hold with its period, because a lease would keep the sweep from its objects.
            self._holds.drop_if(lambda hold: hold.until <= now or not self._seconds_left(hold.label))
            return set(self._holds.blocks)

    def _exists(self, keys: list[str]) -> list[int]:
        self._meter.add(metrics.LEASE_CALLS, 1, metrics.SCHEDULER)
        answers = self._client.exists(keys)
        if min(answers) < 0:  # a dead master would hold each further call for seconds
            raise StoreError("exists", min(answers), "the store may evict kept blocks; check its master")
        return answers
